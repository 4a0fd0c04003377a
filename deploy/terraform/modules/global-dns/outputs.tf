output "name" {
  description = "The name that resolves to the nearest healthy region."
  value       = var.domain_name
}

output "regional_names" {
  description = "The name that always resolves to one region, for each region."
  value       = { for name, record in aws_route53_record.regional : name => record.name }
}

output "failover_targets" {
  description = "The name of the latency records behind the global name's PRIMARY and SECONDARY record."
  value       = { for type, record in aws_route53_record.failover : type => record.alias[0].name }
}

output "health_check_ids" {
  description = "The id of each region's health check, for CloudWatch alarms."
  value       = { for name, check in aws_route53_health_check.this : name => check.id }
}
