variable "domain_name" {
  description = "The name that clients use, such as `registry.example.com`."
  type        = string
}

variable "zone_id" {
  description = "The id of the public Route 53 hosted zone that contains `domain_name`."
  type        = string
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
