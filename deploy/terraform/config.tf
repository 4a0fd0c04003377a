# Each node's meridian.toml is a parameter that the node fetches whenever it starts. It is not part of the user data,
# so adding a region or changing a setting affects no instance.

locals {
  members = merge([
    for name, region in var.regions : {
      for index in range(region.nodes) :
      "${name}-${index + 1}" => { region = name, role = coalesce(region.role, index < region.voters ? "voter" : "learner") }
    }
  ]...)

  nodes = { for name, member in local.members : name => merge(member, module.region[member.region].nodes[name]) }

  # The node fetches the secret CLUSTER/NAME for each path /etc/meridian/secrets/NAME in its configuration.
  defaults = {
    for name, node in local.nodes : name => merge(lookup(local.etcd_sections, node.region, {}), lookup(local.outbound_sections, node.region, {}), {
      node = { name = name, region = node.region, data_dir = "/var/lib/meridian/data" }
      listen = {
        address            = "0.0.0.0:5000"
        admin              = "0.0.0.0:5100"
        allow_remote_admin = true
        tls_certificate    = "/etc/meridian/registry.crt"
        tls_key            = "/etc/meridian/registry.key"
      }
      auth = { mode = "rbac", initial_admin_password_file = "/etc/meridian/secrets/admin-password" }
      s3 = {
        bucket            = module.region[node.region].bucket.name
        prefix            = module.region[node.region].bucket.prefix
        region            = var.regions[node.region].aws_region
        redirects         = local.uses_cloudfront
        public_endpoint   = module.region[node.region].cloudfront_url
        cloudfront_key_id = local.uses_cloudfront ? aws_cloudfront_public_key.this[0].id : ""
        cloudfront_key    = local.uses_cloudfront ? "/etc/meridian/secrets/cloudfront-key" : ""
      }
      cluster = {
        join       = values(local.nodes)[*].private_ip
        token_file = "/etc/meridian/secrets/join-token"
        address    = node.private_ip
        role       = node.role
      }
    })
  }

  # The module's bucket of backups is added to the destinations that `settings` lists.
  settings = merge(var.settings, {
    for destination in local.backup_destinations : "storage" => merge(try(var.settings.storage, {}), {
      backup_destinations = concat([destination], try(var.settings.storage.backup_destinations, []))
    })
  })

  # Without these keys, a node would reject the load balancer's connections, so `settings` can only add proxies.
  proxy_sections = {
    for name, node in local.nodes : name => {
      http = {
        proxy_protocol  = true
        trusted_proxies = distinct(concat(module.region[node.region].load_balancer_cidrs, try(var.settings.http.trusted_proxies, [])))
      }
    }
  }

  # JSON's strings, numbers, booleans and arrays are also valid TOML.
  configs = {
    for name, defaults in local.defaults : name => join("\n", flatten([
      for section in sort(setunion(keys(defaults), keys(local.settings), keys(local.proxy_sections[name]))) : [
        "[${section}]",
        [
          for key, value in merge(try(defaults[section], {}), try(local.settings[section], {}), try(local.proxy_sections[name][section], {})) :
          "${key} = ${jsonencode(value)}"
        ],
        "",
      ]
    ]))
  }
}

resource "aws_ssm_parameter" "config" {
  #checkov:skip=CKV2_AWS_34:The configuration contains no secrets, and a plan should show how it changes.
  #checkov:skip=CKV_AWS_337:The configuration contains no secrets, and a plan should show how it changes.
  for_each = local.members
  region   = var.regions[each.value.region].aws_region

  name           = local.nodes[each.key].config_parameter
  description    = "The meridian.toml of ${each.key}"
  type           = "String"
  tier           = "Intelligent-Tiering"
  insecure_value = local.configs[each.key]
  tags           = local.tags
}
