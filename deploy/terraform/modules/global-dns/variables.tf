variable "zone_id" {
  description = "The id of the Route 53 hosted zone that contains `domain_name`."
  type        = string
}

variable "domain_name" {
  description = "The name that resolves to the nearest healthy region."
  type        = string
}

variable "regions" {
  description = "Each region's AWS region, and the DNS name and hosted zone id of its load balancer. `primary` is a second load balancer, which checks `/healthz` itself. A witness or an edge is not `is_full`, and gets only its own name."
  type = map(object({
    aws_region = string
    dns_name   = string
    zone_id    = string
    primary    = optional(object({ dns_name = string, zone_id = string }))
    is_full    = optional(bool, true)
  }))
}

variable "create_health_checks" {
  description = "Whether Route 53 checks `/healthz` in each region. Its checkers reach only public addresses."
  type        = bool
  default     = true
}

variable "tags" {
  description = "Tags for the health checks."
  type        = map(string)
  default     = {}
}
