variable "domain_name" {
  description = "The name that clients use, such as `registry.example.com`."
  type        = string
}

variable "bundle" {
  description = "The https:// or s3:// URL at which you have published the bundle, and its SHA-256 checksum."
  type        = object({ url = string, sha256 = string })
}

variable "certificate_arns" {
  description = "The ACM certificates of the regions `eu`, `us` and `ap`, for `domain_name` and `*.domain_name`."
  type        = map(string)
}

variable "client_cidrs" {
  description = "The IPv4 networks from which clients may connect."
  type        = list(string)
  default     = ["10.0.0.0/8"]
}

variable "client_vpcs" {
  description = "The VPCs in which clients or DNS resolvers need to resolve `domain_name`."
  type        = list(object({ id = string, aws_region = string }))
  default     = []
}

variable "alarm_emails" {
  description = "The addresses that receive the alarms. Each must confirm its subscription in every region."
  type        = set(string)
}

variable "permissions_boundary_arn" {
  description = "The IAM policy that is the permissions boundary of every role."
  type        = string
  default     = null
}

variable "outbound" {
  description = "An outbound proxy, and further CAs to trust. The module's README.md describes the attributes."
  type        = any
  default     = {}
}

variable "cloudfront_public_key" {
  description = "An RSA-2048 public key in PEM format. If it is set, clients download layers through CloudFront."
  type        = string
  default     = null
}

variable "cloudfront_private_key" {
  description = "The private key for `cloudfront_public_key`."
  type        = string
  default     = null
  sensitive   = true
  ephemeral   = true
}

variable "deletion_protection" {
  description = "Whether to protect the data. To destroy the cluster, first apply with this set to false."
  type        = bool
  default     = true
}
