variable "name" {
  description = "The name of the cluster, which must be unique in the account. Do not change it later."
  type        = string
  default     = "meridian"

  validation {
    condition     = can(regex("^[a-z]([a-z0-9-]{0,14}[a-z0-9])?$", var.name)) && !can(regex("^(aws|ssm|internal)", var.name))
    error_message = "name must have at most 16 lower-case letters, digits and hyphens. It must start with a letter, but not with aws, ssm or internal."
  }
}

variable "domain_name" {
  description = "The name that clients use, such as `registry.example.com`. Each region also gets `REGION.` in front of it."
  type        = string

  validation {
    condition     = can(regex("^([a-z0-9]([a-z0-9-]*[a-z0-9])?\\.)+[a-z][a-z0-9-]+$", var.domain_name))
    error_message = "domain_name must be a host name in lower case, without a scheme, a port or a trailing dot."
  }
}

variable "zone_id" {
  description = "The id of the Route 53 hosted zone that contains `domain_name`. A private zone needs `certificate_arns`."
  type        = string
  default     = null

  validation {
    condition     = (var.zone_id == null) != (var.private_zone == null)
    error_message = "Set either zone_id, for an existing hosted zone, or private_zone, for a new one."
  }
}

variable "private_zone" {
  description = "Creates a private hosted zone for `domain_name`, which the nodes' VPCs and `client_vpcs` can resolve."
  type        = object({ client_vpcs = optional(list(object({ id = string, aws_region = string })), []) })
  default     = null

  validation {
    condition     = var.private_zone == null || (var.internal && length(var.certificate_arns) > 0)
    error_message = "private_zone needs internal = true, and certificate_arns, because ACM validates only public names."
  }
}

variable "certificate_arns" {
  description = "Your own ACM certificate for each region, for `domain_name` and `REGION.domain_name`."
  type        = map(string)
  default     = {}

  validation {
    condition = length(var.certificate_arns) == 0 || alltrue([
      for name, region in var.regions : can(regex("^arn:[a-z-]+:acm:${region.aws_region}:", var.certificate_arns[name]))
    ])
    error_message = "certificate_arns must map the name of every region to an ACM certificate in that region's aws_region."
  }
}

variable "bundle_path" {
  description = "The path of the bundle that `make dist` builds. Only instances that are created afterwards install it."
  type        = string
  default     = null

  validation {
    condition     = var.bundle_path == null ? true : fileexists(var.bundle_path)
    error_message = "bundle_path must name an existing file. Run `make dist` to build dist/meridian-linux-x86_64.tar.gz."
  }

  validation {
    condition     = (var.bundle_path == null) != (var.bundle == null)
    error_message = "Set either bundle, for a published bundle, or bundle_path, for a local file."
  }
}

variable "bundle" {
  description = "The https:// or s3:// URL of a published bundle, and its SHA-256 checksum. It replaces `bundle_path`."
  type        = object({ url = string, sha256 = string })
  default     = null

  validation {
    condition     = var.bundle == null || can(regex("^(https|s3)://[A-Za-z0-9.-]+/[A-Za-z0-9._~/%+=-]+$", var.bundle.url))
    error_message = "bundle.url must be https://HOST/PATH or s3://BUCKET/KEY, without credentials, a port or a query."
  }

  validation {
    condition     = var.bundle == null || can(regex("^[0-9a-f]{64}$", var.bundle.sha256))
    error_message = "bundle.sha256 must be the 64 hexadecimal digits that sha256sum prints."
  }
}

variable "regions" {
  description = "The regions, keyed by their names in Meridian. README.md describes the attributes."
  type = map(object({
    aws_region         = string
    cidr               = string
    nodes              = optional(number, 1)
    voters             = optional(number, 0)
    role               = optional(string)
    instance_type      = optional(string, "m7i.large")
    volume_size_gib    = optional(number, 100)
    ami_id             = optional(string)
    availability_zones = optional(list(string))
    etcd_endpoints     = optional(list(string))
    vpc = optional(object({
      id                       = string
      node_subnet_ids          = list(string)
      load_balancer_subnet_ids = list(string)
      route_table_ids          = optional(list(string), [])
    }))
  }))

  validation {
    condition     = alltrue([for name in keys(var.regions) : can(regex("^[a-z]([a-z0-9-]{0,13}[a-z0-9])?$", name))])
    error_message = "A region's name must have at most 15 lower-case letters, digits and hyphens, and start with a letter."
  }

  validation {
    condition     = length(distinct(values(var.regions)[*].aws_region)) == length(var.regions)
    error_message = "Each region needs its own aws_region, because Route 53 allows one latency record for each."
  }

  validation {
    condition = alltrue([
      for region in var.regions :
      region.nodes % 1 == 0 && region.voters % 1 == 0 && region.voters >= 0 && region.nodes >= max(1, region.voters)
    ]) && sum(concat([0], values(var.regions)[*].nodes)) <= 64
    error_message = "Each region needs a whole number of nodes: at least one, and at least as many as its voters. A cluster has at most 64."
  }

  validation {
    condition     = contains([1, 3, 5, 7], sum(concat([0], values(var.regions)[*].voters)))
    error_message = "The regions must have 1, 3, 5 or 7 voters in total. Set voters = 1 in three regions, and leave it out in the others."
  }

  validation {
    condition = alltrue([
      for region in var.regions :
      region.role == null || (region.role == "witness" && region.voters == region.nodes) || (region.role == "edge" && region.voters == 0)
    ]) && anytrue([for region in var.regions : region.role == null && region.voters > 0])
    error_message = "A region's role must be witness, with as many voters as nodes, or edge, without voters. At least one voter must be in a region without a role."
  }

  validation {
    condition = length(var.regions) < 3 || alltrue([
      for region in var.regions : 2 * region.voters <= sum(values(var.regions)[*].voters)
    ])
    error_message = "With three or more regions, none may hold a majority of the voters, because losing it would stop all writes."
  }

  validation {
    condition = alltrue([
      for region in var.regions :
      try(cidrsubnet(region.cidr, 0, 0) == region.cidr && can(cidrnetmask(region.cidr)), false) &&
      (region.vpc != null || can(regex("/(1[6-9]|2[0-4])$", region.cidr)))
    ])
    error_message = "Each cidr must be an IPv4 network such as 10.1.0.0/16. For a new VPC, its prefix length must be from 16 to 24."
  }

  validation {
    # Two networks overlap if one of them contains the first address of the other.
    condition = alltrue(flatten([
      for a, outer in var.regions : [
        for b, inner in var.regions :
        a == b || try(cidrsubnet("${cidrhost(inner.cidr, 0)}/${split("/", outer.cidr)[1]}", 0, 0) != outer.cidr, true)
      ]
    ]))
    error_message = "The cidr networks of the regions must not overlap."
  }

  validation {
    condition     = !var.create_peering || alltrue([for region in var.regions : try(length(region.vpc.route_table_ids) > 0, true)])
    error_message = "An existing vpc needs the route_table_ids of its node subnets, unless create_peering is false."
  }
}

variable "primary_region" {
  description = "The region that holds the primary copy of the secrets. It has no other role. Do not change it later."
  type        = string

  validation {
    condition     = contains(keys(var.regions), var.primary_region)
    error_message = "primary_region must be a key of regions."
  }
}

variable "create_peering" {
  description = "Whether to peer the VPCs. Turn it off if they are connected already, for example by transit gateways."
  type        = bool
  default     = true
}

variable "internal" {
  description = "Whether the load balancers have only private addresses. Each region then has two, for DNS failover."
  type        = bool
  default     = false
}

variable "client_cidrs" {
  description = "The IPv4 networks from which clients may connect. `0.0.0.0/0` opens the registry to the internet."
  type        = list(string)
  nullable    = false

  validation {
    condition     = length(var.client_cidrs) > 0 && alltrue([for cidr in var.client_cidrs : can(cidrnetmask(cidr))])
    error_message = "client_cidrs must list at least one network, and only IPv4 networks such as 192.0.2.0/24."
  }
}

variable "monitoring_cidrs" {
  description = "The IPv4 networks that may read the metrics and the status of the nodes, on port 5100."
  type        = list(string)
  default     = []

  validation {
    condition     = alltrue([for cidr in var.monitoring_cidrs : can(cidrnetmask(cidr)) && !endswith(cidr, "/0")])
    error_message = "monitoring_cidrs must list IPv4 networks, and not 0.0.0.0/0, because that port has no authentication."
  }
}

variable "settings" {
  description = "Further keys of `meridian.toml` for all nodes, by section. A node reads them when it starts or reloads."
  type        = any
  default     = {}

  validation {
    condition     = try(alltrue([for section in keys(var.settings) : length(keys(var.settings[section])) >= 0]), false)
    error_message = "settings must map sections to their keys, such as { auth = { token_seconds = 300 } }."
  }

  validation {
    condition     = try(length(setintersection(keys(var.settings.node), ["name", "region", "data_dir"])) == 0, true)
    error_message = "settings cannot change node.name, node.region or node.data_dir."
  }
}

variable "iam_policy_arns" {
  description = "Further IAM policies for the nodes, by any name."
  type        = map(string)
  default     = {}
}

variable "permissions_boundary_arn" {
  description = "The IAM policy that is the permissions boundary of every role that the module creates."
  type        = string
  default     = null

  validation {
    condition     = var.permissions_boundary_arn == null || can(regex("^arn:[a-z-]+:iam::[a-z0-9]+:policy/", var.permissions_boundary_arn))
    error_message = "permissions_boundary_arn must be the ARN of an IAM policy."
  }
}

variable "backups" {
  description = "Scheduled backups to a versioned bucket, with alarms. README.md describes the attributes."
  type = object({
    region         = string
    interval_hours = optional(number, 24)
    keep           = optional(number, 14)
    recovery_days  = optional(number, 30)
  })
  default = null

  validation {
    condition     = var.backups == null ? true : contains(keys(var.regions), var.backups.region)
    error_message = "backups.region must be a key of regions."
  }

  validation {
    condition = var.backups == null ? true : alltrue([
      for number in [var.backups.interval_hours, var.backups.keep, var.backups.recovery_days] :
      number % 1 == 0 && number >= 1 && number <= 1000
    ])
    error_message = "backups.interval_hours, backups.keep and backups.recovery_days must be whole numbers from 1 to 1000."
  }
}

variable "alarms" {
  description = "CloudWatch alarms, with an SNS topic in each region to which `emails` are subscribed. `backups` implies them."
  type        = object({ emails = optional(set(string), []) })
  default     = null
}

variable "log_retention_days" {
  description = "If set, new instances send the node's log to CloudWatch Logs, which keeps it for this many days."
  type        = number
  default     = null
}

variable "outbound" {
  description = "An outbound proxy, and further CAs to trust. README.md describes the attributes."
  type = object({
    proxy       = optional(string)
    proxy_cidrs = optional(list(string), [])
    no_proxy    = optional(list(string), [])
    ca          = optional(string)
  })
  default  = {}
  nullable = false

  validation {
    condition     = var.outbound.proxy == null || can(regex("^https?://[A-Za-z0-9.-]+:[0-9]+$", var.outbound.proxy))
    error_message = "outbound.proxy must be a URL with a port, such as http://proxy.example.com:3128. It is not kept secret, so it cannot have credentials."
  }

  validation {
    condition = var.outbound.proxy == null || (
      length(var.outbound.proxy_cidrs) > 0 && alltrue([for cidr in var.outbound.proxy_cidrs : can(cidrnetmask(cidr))])
    )
    error_message = "outbound.proxy_cidrs must list the IPv4 networks of the proxy, such as 10.9.0.0/24."
  }

  validation {
    condition     = alltrue([for host in var.outbound.no_proxy : can(regex("^[A-Za-z0-9.:/-]+$", host))])
    error_message = "outbound.no_proxy must list host names, domains, addresses or networks, one in each entry."
  }

  validation {
    # EC2 limits the user data, which contains the certificates, to 16 KiB.
    condition = var.outbound.ca == null ? true : (
      strcontains(var.outbound.ca, "BEGIN CERTIFICATE-----") && !strcontains(var.outbound.ca, "PRIVATE KEY-----") &&
      length(var.outbound.ca) <= 5000
    )
    error_message = "outbound.ca must be certificates in PEM format, without a key, and have at most 5,000 characters."
  }
}

variable "cloudfront_public_key" {
  description = "An RSA-2048 public key in PEM format. If it is set, clients download layers through CloudFront."
  type        = string
  default     = null
}

variable "cloudfront_private_key" {
  description = "The private key for `cloudfront_public_key`. It is stored in Secrets Manager, and not in the state."
  type        = string
  default     = null
  sensitive   = true
  ephemeral   = true

  validation {
    condition     = var.cloudfront_public_key == null || can(regex("PRIVATE KEY-----", var.cloudfront_private_key))
    error_message = "cloudfront_public_key needs its private key, in PEM format, in cloudfront_private_key."
  }
}

variable "etcd" {
  description = "Your own etcd cluster, to use instead of the embedded Raft. README.md describes the attributes."
  type = object({
    endpoints        = list(string)
    cidrs            = list(string)
    port             = optional(number, 2379)
    prefix           = optional(string, "/meridian")
    ca               = optional(string)
    certificate      = optional(string)
    username         = optional(string)
    password_version = optional(number, 1)
  })
  default = null

  validation {
    condition     = var.etcd != null || alltrue([for region in var.regions : region.etcd_endpoints == null])
    error_message = "The etcd_endpoints of a region need the input etcd."
  }

  validation {
    condition = var.etcd == null ? true : anytrue([
      for scheme in var.etcd.ca == null && var.etcd.certificate == null ? ["http", "https"] : ["https"] : alltrue([
        for urls in concat([var.etcd.endpoints], values(var.regions)[*].etcd_endpoints) :
        length(urls) > 0 && alltrue([for url in urls : can(regex("^${scheme}://[^/@ ]+:${var.etcd.port}$", url))])
        if urls != null
      ])
    ])
    error_message = "etcd.endpoints and each etcd_endpoints must list URLs such as https://etcd-1:2379, all with the port in etcd.port and the same scheme. With etcd.ca or etcd.certificate, the scheme must be https."
  }

  validation {
    condition     = var.etcd == null ? true : length(var.etcd.cidrs) > 0 && alltrue([for cidr in var.etcd.cidrs : can(cidrnetmask(cidr))])
    error_message = "etcd.cidrs must list the IPv4 networks of the endpoints, such as 10.9.0.0/24."
  }

  validation {
    condition = var.etcd == null ? true : alltrue([
      for pem in [var.etcd.ca, var.etcd.certificate] :
      strcontains(pem, "BEGIN CERTIFICATE-----") && !strcontains(pem, "PRIVATE KEY-----") if pem != null
    ])
    error_message = "etcd.ca and etcd.certificate must be certificates in PEM format. They are stored in the state, so pass the key in etcd_private_key."
  }
}

variable "etcd_private_key" {
  description = "The private key for `etcd.certificate`. It is stored in Secrets Manager, and not in the state."
  type        = string
  default     = null
  sensitive   = true
  ephemeral   = true

  validation {
    condition     = try(var.etcd.certificate, null) == null || can(regex("PRIVATE KEY-----", var.etcd_private_key))
    error_message = "etcd.certificate needs its private key, in PEM format, in etcd_private_key."
  }
}

variable "etcd_password" {
  description = "The password for `etcd.username`. It is stored in Secrets Manager, and not in the state."
  type        = string
  default     = null
  sensitive   = true
  ephemeral   = true

  validation {
    condition     = try(var.etcd.username, null) == null || can(regex(".", var.etcd_password))
    error_message = "etcd.username needs its password in etcd_password."
  }
}

variable "deletion_protection" {
  description = "Whether a destroy of the cluster, or the removal of a region, is refused."
  type        = bool
  default     = true
}

variable "tags" {
  description = "Tags for all resources."
  type        = map(string)
  default     = {}
}
