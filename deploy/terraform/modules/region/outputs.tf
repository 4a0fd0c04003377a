output "nodes" {
  description = "Each node's address, instance and volume, and the SSM parameter from which it reads `meridian.toml`."
  value = {
    for name, node in local.nodes : name => {
      private_ip       = aws_network_interface.node[name].private_ip
      instance_id      = aws_instance.node[name].id
      volume_id        = aws_ebs_volume.data[name].id
      config_parameter = node.config_parameter
    }
  }
}

output "vpc_id" {
  description = "The id of the VPC."
  value       = local.vpc.id
}

output "route_table_ids" {
  description = "The route tables of the node subnets."
  value       = local.vpc.route_table_ids
}

output "security_group_id" {
  description = "The security group of the nodes."
  value       = aws_security_group.node.id
}

output "iam_role_name" {
  description = "The IAM role of the nodes."
  value       = aws_iam_role.node.name
}

output "kms_key_arn" {
  description = "The key that encrypts the bucket, the volumes and the secrets of this region."
  value       = aws_kms_key.this.arn
}

output "bucket" {
  description = "The name of the bucket, and the prefix under which the nodes may write."
  value       = { name = aws_s3_bucket.this.bucket, prefix = local.blob_prefix }
}

output "load_balancer" {
  description = "The DNS name and the hosted zone id of the load balancer."
  value       = { dns_name = aws_lb.this.dns_name, zone_id = aws_lb.this.zone_id }
}

output "load_balancer_cidrs" {
  description = "The subnets from which the load balancers connect to the nodes."
  value       = local.load_balancer_cidrs
}

output "cloudfront_url" {
  description = "The URL of the CloudFront distribution, or an empty string."
  value       = local.uses_cloudfront ? "https://${aws_cloudfront_distribution.this[0].domain_name}" : ""
}

output "primary_load_balancer" {
  description = "The same for the load balancer that checks `/healthz`, or null if the region is not `internal`."
  value       = one([for balancer in aws_lb.primary : { dns_name = balancer.dns_name, zone_id = balancer.zone_id }])
}

output "alarm_topic_arn" {
  description = "The SNS topic of this region's alarms, or null."
  value       = one(aws_sns_topic.alarms[*].arn)
}

output "log_group" {
  description = "The CloudWatch log group of the nodes, or null."
  value       = one(aws_cloudwatch_log_group.this[*].name)
}
