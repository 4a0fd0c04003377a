variable "domain_name" {
  description = "The name that clients use, such as `registry.example.com`."
  type        = string
}

variable "zone_id" {
  description = "The id of the public Route 53 hosted zone that contains `domain_name`."
  type        = string
}

variable "client_cidrs" {
  description = "The IPv4 networks from which clients may connect."
  type        = list(string)
}
