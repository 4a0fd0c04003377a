# These tests only plan, with a mock of the AWS provider. Run them with `tofu test`.

mock_provider "aws" {
  mock_data "aws_availability_zones" {
    defaults = { names = ["zone-b", "zone-a", "zone-c"] }
  }
  mock_data "aws_subnet" {
    defaults = { cidr_block = "10.0.3.0/24" }
  }
  mock_data "aws_partition" {
    defaults = { partition = "aws" }
  }
  mock_data "aws_ssm_parameter" {
    defaults = { insecure_value = "ami-0123456789abcdef0" }
  }
  mock_resource "aws_sns_topic" {
    defaults = { arn = "arn:aws:sns:eu-central-1:123456789012:test" }
  }
  mock_resource "aws_kms_key" {
    defaults = { arn = "arn:aws:kms:eu-central-1:123456789012:key/test" }
  }
  mock_resource "aws_lb" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-central-1:123456789012:loadbalancer/net/test/1" }
  }
  mock_resource "aws_lb_target_group" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-central-1:123456789012:targetgroup/test/1" }
  }
  mock_resource "aws_acm_certificate" {
    defaults = {
      arn = "arn:aws:acm:eu-central-1:123456789012:certificate/test"
      domain_validation_options = [{
        domain_name           = "registry.example.com"
        resource_record_name  = "_1.registry.example.com."
        resource_record_type  = "CNAME"
        resource_record_value = "_2.acm-validations.aws."
      }]
    }
  }
}

variables {
  domain_name    = "registry.example.com"
  zone_id        = "Z1"
  client_cidrs   = ["0.0.0.0/0"]
  bundle_path    = "versions.tf" # Any file will do for a plan.
  primary_region = "eu"
  regions = {
    eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 1, nodes = 2 }
    us = { aws_region = "us-east-2", cidr = "10.2.0.0/16", voters = 1 }
    ap = { aws_region = "ap-southeast-1", cidr = "10.3.0.0/16", voters = 1 }
  }
}

run "three_regions" {
  command = plan

  variables {
    settings = { limits = { idle_seconds = 60 }, auth = { token_seconds = 300 }, http = { trusted_proxies = ["10.9.0.1"] } }
  }

  assert {
    condition = strcontains(
      aws_ssm_parameter.config["eu-2"].insecure_value,
      "proxy_protocol = true\ntrusted_proxies = [\"10.1.128.0/19\",\"10.1.160.0/19\",\"10.9.0.1\"]"
    )
    error_message = "The nodes must trust the load balancer's subnets, and the proxies in the settings."
  }

  assert {
    condition     = keys(aws_vpc_peering_connection.this) == ["ap/eu", "ap/us", "eu/us"] && length(aws_route.peer) == 6
    error_message = "Each pair of regions needs one connection, and a route in each direction."
  }

  assert {
    condition     = [for node in output.nodes : node.role] == ["voter", "voter", "learner", "voter"]
    error_message = "Only the first nodes of a region vote."
  }

  assert {
    condition = alltrue([
      for line in ["idle_seconds = 60", "token_seconds = 300", "mode = \"rbac\"", "token_file = \"/etc/meridian/secrets/join-token\""] :
      strcontains(aws_ssm_parameter.config["eu-2"].insecure_value, line)
    ])
    error_message = "The settings must be merged with the module's own keys."
  }

  assert {
    condition     = length(module.global_dns.health_check_ids) == 3 && output.regions.us.url == "https://us.registry.example.com"
    error_message = "Each region needs a health check and a name of its own."
  }

  assert {
    condition = module.global_dns.failover_targets == {
      PRIMARY   = "primary.failover.registry.example.com"
      SECONDARY = "secondary.failover.registry.example.com"
    }
    error_message = "The global name must fall back to the second set of latency records."
  }

  assert {
    condition     = !strcontains(aws_ssm_parameter.config["eu-1"].insecure_value, "etcd") && length(aws_secretsmanager_secret.this) == 2
    error_message = "Without the input etcd, there must be no section and no secret for it."
  }
}

run "existing_vpc_with_restricted_clients" {
  command = plan

  variables {
    client_cidrs = ["192.0.2.0/24"]
    regions = {
      eu = {
        aws_region = "eu-central-1", cidr = "10.0.0.0/12", voters = 3, nodes = 3
        vpc        = { id = "vpc-1", node_subnet_ids = ["s-1", "s-2"], load_balancer_subnet_ids = ["s-3"], route_table_ids = ["r-1", "r-2"] }
      }
      us = { aws_region = "us-east-2", cidr = "10.16.0.0/16" }
    }
  }

  assert {
    condition     = output.regions.eu.vpc_id == "vpc-1" && aws_route.peer["eu/us/1"].route_table_id == "r-2"
    error_message = "The given VPC and each of its route tables must be used."
  }

  assert {
    condition     = strcontains(aws_ssm_parameter.config["eu-1"].insecure_value, "trusted_proxies = [\"10.0.3.0/24\"]")
    error_message = "The nodes must trust the given subnets of the load balancer."
  }
}

run "internal_without_peering" {
  command = plan

  variables {
    internal       = true
    create_peering = false
  }

  assert {
    condition     = length(module.global_dns.health_check_ids) == 0 && length(aws_route.peer) == 0
    error_message = "Route 53 cannot check private addresses, and no peering was requested."
  }
}

run "witness_and_edge" {
  command = plan

  variables {
    regions = {
      ap = { aws_region = "ap-southeast-1", cidr = "10.3.0.0/16", voters = 1, role = "witness" }
      eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 1 }
      sa = { aws_region = "sa-east-1", cidr = "10.4.0.0/16", role = "edge" }
      us = { aws_region = "us-east-2", cidr = "10.2.0.0/16", voters = 1 }
    }
  }

  assert {
    condition     = [for node in output.nodes : node.role] == ["witness", "voter", "edge", "voter"]
    error_message = "A region's role must apply to its nodes."
  }

  assert {
    condition     = keys(module.global_dns.health_check_ids) == ["eu", "us"] && output.regions.sa.url == "https://sa.registry.example.com"
    error_message = "A witness and an edge must stay out of the global name, but an edge needs a name of its own."
  }

  assert {
    condition     = strcontains(output.create_command, "--region eu-central-1 ")
    error_message = "A voter that stores blobs must create the cluster."
  }
}

run "edge_that_votes" {
  command         = plan
  expect_failures = [var.regions]

  variables {
    regions = {
      eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 2, nodes = 2 }
      us = { aws_region = "us-east-2", cidr = "10.2.0.0/16", voters = 1, role = "edge" }
    }
  }
}

run "region_with_a_majority" {
  command         = plan
  expect_failures = [var.regions]

  variables {
    regions = {
      eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 2, nodes = 2 }
      us = { aws_region = "us-east-2", cidr = "10.2.0.0/16", voters = 1 }
      ap = { aws_region = "ap-southeast-1", cidr = "10.3.0.0/16" }
    }
  }
}

run "even_number_of_voters" {
  command         = plan
  expect_failures = [var.regions]

  variables {
    regions = { eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 2, nodes = 2 } }
  }
}

run "more_voters_than_nodes" {
  command         = plan
  expect_failures = [var.regions]

  variables {
    regions = { eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 3 } }
  }
}

run "overlapping_networks" {
  command         = plan
  expect_failures = [var.regions]

  variables {
    regions = {
      eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 1 }
      us = { aws_region = "us-east-2", cidr = "10.1.200.0/24" }
    }
  }
}

run "invalid_inputs" {
  command         = plan
  expect_failures = [var.domain_name, var.primary_region, var.monitoring_cidrs, var.settings, var.bundle_path]

  variables {
    domain_name      = "https://registry.example.com"
    primary_region   = "sa"
    monitoring_cidrs = ["0.0.0.0/0"]
    settings         = { node = { name = "same-everywhere" } }
    bundle_path      = "missing.tar.gz"
  }
}

run "etcd_with_credentials" {
  command = plan

  variables {
    regions = {
      eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 1 }
      us = { aws_region = "us-east-2", cidr = "10.2.0.0/16", etcd_endpoints = ["https://b:2379", "https://a:2379"] }
    }
    etcd = {
      endpoints   = ["https://a:2379", "https://b:2379"]
      cidrs       = ["10.9.0.0/24"]
      ca          = "-----BEGIN CERTIFICATE-----"
      certificate = "-----BEGIN CERTIFICATE-----"
      username    = "meridian"
    }
    etcd_private_key = "-----BEGIN PRIVATE KEY-----"
    etcd_password    = "not-in-the-plan"
  }

  assert {
    condition = alltrue([
      strcontains(aws_ssm_parameter.config["eu-1"].insecure_value, "endpoints = [\"https://a:2379\",\"https://b:2379\"]"),
      strcontains(aws_ssm_parameter.config["us-1"].insecure_value, "endpoints = [\"https://b:2379\",\"https://a:2379\"]"),
    ])
    error_message = "A region's own endpoints must replace the common ones."
  }

  assert {
    condition = length(aws_secretsmanager_secret.this) == 6 && toset(keys(aws_secretsmanager_secret.this)) == toset(flatten(
      regexall("\"/etc/meridian/secrets/([a-z0-9-]*)\"", aws_ssm_parameter.config["eu-1"].insecure_value)
    ))
    error_message = "The configuration must name exactly the secrets that exist, in the form that the nodes look for."
  }

  assert {
    condition = alltrue([
      for version in concat(aws_secretsmanager_secret_version.etcd_key, aws_secretsmanager_secret_version.etcd_password) :
      version.secret_string == null && version.secret_string_wo_version > 0
    ])
    error_message = "The key and the password must be write-only."
  }
}

run "etcd_without_credentials" {
  command = plan

  variables {
    etcd = { endpoints = ["http://a:12379"], port = 12379, cidrs = ["10.9.0.0/24"], prefix = "/test" }
  }

  assert {
    condition     = strcontains(aws_ssm_parameter.config["ap-1"].insecure_value, "prefix = \"/test\"") && length(aws_secretsmanager_secret.this) == 2
    error_message = "The section must be written, and needs no secret."
  }
}

run "etcd_without_its_key_and_password" {
  command         = plan
  expect_failures = [var.etcd_private_key, var.etcd_password]

  variables {
    etcd = { endpoints = ["https://a:2379"], cidrs = ["10.9.0.0/24"], certificate = "-----BEGIN CERTIFICATE-----", username = "meridian" }
  }
}

run "etcd_with_mixed_schemes" {
  command         = plan
  expect_failures = [var.etcd]

  variables {
    etcd = { endpoints = ["https://a:2379", "http://b:2379"], cidrs = ["10.9.0.0/24"] }
  }
}

run "etcd_on_a_port_without_an_egress_rule" {
  command         = plan
  expect_failures = [var.etcd]

  variables {
    etcd = { endpoints = ["https://a:12379"], cidrs = ["10.9.0.0/24"] }
  }
}

run "etcd_endpoints_in_a_region_only" {
  command         = plan
  expect_failures = [var.etcd]

  variables {
    regions = { eu = { aws_region = "eu-central-1", cidr = "10.1.0.0/16", voters = 1, etcd_endpoints = ["https://a:2379"] } }
  }
}

run "private_zone_with_own_certificates" {
  command = plan

  variables {
    internal     = true
    zone_id      = null
    private_zone = { client_vpcs = [{ id = "vpc-clients", aws_region = "eu-west-1" }] }
    certificate_arns = {
      eu = "arn:aws:acm:eu-central-1:123456789012:certificate/own"
      us = "arn:aws:acm:us-east-2:123456789012:certificate/own"
      ap = "arn:aws:acm:ap-southeast-1:123456789012:certificate/own"
    }
  }

  assert {
    condition     = length(aws_acm_certificate.this) == 0 && length(aws_route53_record.validation) == 0
    error_message = "With the user's certificates, nothing may depend on a public zone."
  }

  assert {
    condition     = toset(aws_route53_zone.private[0].vpc[*].vpc_region) == toset(["eu-central-1", "us-east-2", "ap-southeast-1", "eu-west-1"])
    error_message = "The VPCs of the nodes and of the clients must resolve the zone."
  }
}

run "private_zone_without_certificates" {
  command         = plan
  expect_failures = [var.private_zone]

  variables {
    internal     = true
    zone_id      = null
    private_zone = {}
  }
}

run "backups_and_proxy" {
  command = plan

  variables {
    bundle_path = null
    bundle      = { url = "https://example.com/meridian.tar.gz", sha256 = sha256("") }
    backups     = { region = "us", interval_hours = 6 }
    outbound    = { proxy = "http://proxy:3128", proxy_cidrs = ["10.9.0.0/24"], no_proxy = ["corp.example"], ca = "-----BEGIN CERTIFICATE-----" }
    settings    = { storage = { backup_destinations = ["/mnt/own"] }, auth = { token_seconds = 300 } }
  }

  assert {
    condition = alltrue([
      for text in ["/meridian?region=us-east-2\",\"/mnt/own\"]", "proxy = \"http://proxy:3128\"", "\"corp.example\"]", "token_seconds = 300"] :
      strcontains(aws_ssm_parameter.config["eu-1"].insecure_value, text)
    ])
    error_message = "The nodes need the proxy, and both the module's and the user's destinations for backups."
  }

  assert {
    condition     = strcontains(aws_ssm_parameter.config["eu-1"].insecure_value, "ca_file = \"/etc/meridian/secrets/outbound-ca\"") && can(aws_secretsmanager_secret.this["outbound-ca"])
    error_message = "The configuration must name the secret with the CA."
  }

  assert {
    condition     = aws_cloudwatch_metric_alarm.backup_overdue[0].threshold == 12 * 3600 && aws_cloudwatch_metric_alarm.backup_overdue[0].treat_missing_data == "breaching"
    error_message = "The alarm must fire after two intervals, and also if nothing reports."
  }

  assert {
    condition     = strcontains(aws_s3_bucket_policy.backups[0].policy, "s3:DeleteObjectVersion")
    error_message = "Nobody may delete a version of a backup."
  }
}

run "invalid_company_inputs" {
  command         = plan
  expect_failures = [var.bundle, var.certificate_arns, var.backups, var.outbound, var.permissions_boundary_arn]

  variables {
    bundle_path              = null
    bundle                   = { url = "https://example.com/'; reboot; '", sha256 = sha256("") }
    certificate_arns         = { eu = "arn:aws:acm:eu-central-1:123456789012:certificate/own" }
    backups                  = { region = "sa" }
    outbound                 = { proxy = "http://user:secret@proxy:3128", proxy_cidrs = ["10.9.0.0/24"] }
    permissions_boundary_arn = "boundary"
  }
}
