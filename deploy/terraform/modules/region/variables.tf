variable "cluster_name" {
  description = "The name of the cluster. The nodes may read the secrets whose names start with it and a slash."
  type        = string
}

variable "name" {
  description = "The name of the region in Meridian. Its nodes are named `NAME-1`, `NAME-2` and so on."
  type        = string
}

variable "aws_region" {
  description = "The AWS region."
  type        = string
}

variable "cidr" {
  description = "The network of the new VPC. It is not used with `vpc`."
  type        = string
}

variable "availability_zones" {
  description = "The zones of the new VPC's subnets, by default the first two. Existing subnets never move."
  type        = list(string)
  default     = null

  validation {
    condition     = try(length(var.availability_zones) >= 1 && length(var.availability_zones) <= 4, true)
    error_message = "availability_zones must list one to four zones."
  }
}

variable "vpc" {
  description = "An existing VPC. The node subnets need a route to S3, Secrets Manager and Systems Manager."
  type = object({
    id                       = string
    node_subnet_ids          = list(string)
    load_balancer_subnet_ids = list(string)
    route_table_ids          = optional(list(string), [])
  })
  default = null

  validation {
    condition     = try(length(var.vpc.node_subnet_ids) > 0 && length(var.vpc.load_balancer_subnet_ids) > 0, true)
    error_message = "vpc needs at least one subnet in node_subnet_ids and one in load_balancer_subnet_ids."
  }
}

variable "nodes" {
  description = "The number of nodes. They are spread over the subnets, and share the bucket."
  type        = number
  default     = 1
}

variable "serves_pulls" {
  description = "Whether an alarm fires if a node serves no pulls. A witness never serves any."
  type        = bool
  default     = true
}

variable "instance_type" {
  description = "The instance type, which must be built on the Nitro System."
  type        = string
  default     = "m7i.large"
}

variable "volume_size_gib" {
  description = "The size of each node's data volume, which holds the metadata and the uploads in progress."
  type        = number
  default     = 100

  validation {
    condition     = var.volume_size_gib >= 10
    error_message = "volume_size_gib must be at least 10."
  }
}

variable "ami_id" {
  description = "The AMI of new instances, by default the latest Amazon Linux 2023 for x86-64."
  type        = string
  default     = null
}

variable "bundle_path" {
  description = "The path of the bundle that `make dist` builds. It is not used with `bundle`."
  type        = string
  default     = null
}

variable "bundle" {
  description = "The https:// or s3:// URL of a published bundle, and its SHA-256 checksum."
  type        = object({ url = string, sha256 = string })
  default     = null
}

variable "permissions_boundary_arn" {
  description = "The permissions boundary of the nodes' role."
  type        = string
  default     = null
}

variable "backups" {
  description = "If set, the leader applies the BackupSchedule `spec`, and reports its results to CloudWatch in `aws_region`."
  type = object({
    aws_region = string
    bucket_arn = string
    spec       = object({ destination = string, interval = string, keep = number, region = string })
  })
  default = null
}

variable "alarms" {
  description = "If set, the region has CloudWatch alarms, and an SNS topic to which `emails` are subscribed."
  type        = object({ emails = set(string) })
  default     = null
}

variable "log_retention_days" {
  description = "If set, new instances send the node's log to CloudWatch Logs, which keeps it for this many days."
  type        = number
  default     = null
}

variable "outbound" {
  description = "The proxy and the further CAs of the instances' own tools, and the networks in which the proxy is."
  type = object({
    proxy       = optional(string)
    proxy_cidrs = optional(list(string), [])
    no_proxy    = optional(list(string), [])
    ca          = optional(string)
  })
  default = {}
}

variable "iam_policy_arns" {
  description = "Further IAM policies for the nodes, by any name."
  type        = map(string)
  default     = {}
}

variable "certificate_arn" {
  description = "The ACM certificate of the load balancer."
  type        = string
}

variable "internal" {
  description = "Whether the load balancer has only private addresses."
  type        = bool
  default     = false
}

variable "client_cidrs" {
  description = "The IPv4 networks from which clients may connect."
  type        = list(string)
}

variable "monitoring_cidrs" {
  description = "The IPv4 networks that may connect to the admin port."
  type        = list(string)
  default     = []
}

variable "member_cidrs" {
  description = "The network of every region, including this one, by name."
  type        = map(string)
}

variable "etcd" {
  description = "If set, the nodes may connect to this port of etcd in these IPv4 networks."
  type        = object({ cidrs = list(string), port = number })
  default     = null
}

variable "cloudfront" {
  description = "If set, a CloudFront distribution serves the layers to URLs that a key of this key group has signed."
  type        = object({ key_group_id = string })
  default     = null
}

variable "deletion_protection" {
  description = "Whether AWS refuses to delete the load balancer, and the bucket while it has objects."
  type        = bool
  default     = true
}

variable "tags" {
  description = "Tags for all resources."
  type        = map(string)
  default     = {}
}
