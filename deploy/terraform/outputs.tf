output "url" {
  description = "The URL of the registry, which resolves to the nearest healthy region."
  value       = "https://${module.global_dns.name}"
}

output "regions" {
  description = "Each region's URL, VPC, bucket, KMS key, alarm topic, log group, and the IAM role and security group of its nodes."
  value = {
    for name, region in module.region : name => {
      url               = "https://${module.global_dns.regional_names[name]}"
      vpc_id            = region.vpc_id
      bucket            = region.bucket.name
      kms_key_arn       = region.kms_key_arn
      iam_role_name     = region.iam_role_name
      security_group_id = region.security_group_id
      alarm_topic_arn   = region.alarm_topic_arn
      log_group         = region.log_group
    }
  }
}

output "nodes" {
  description = "Each node's region, initial role, private address, instance, volume and configuration parameter."
  value       = local.nodes
}

# Without --no-start, the command would run the node in place of a service that is still starting.
output "create_command" {
  description = "The command that creates the cluster. Run it once, when all nodes have started."
  value = [
    for node in local.nodes :
    "aws ssm start-session --region ${var.regions[node.region].aws_region} --target ${node.instance_id} --document-name AWS-StartInteractiveCommand --parameters 'command=sudo -u meridian meridian cluster create --no-start --config /etc/meridian/meridian.toml'"
    if node.role == "voter"
  ][0]
}

output "admin_password_command" {
  description = "The command that prints the first password of the user `admin`."
  value       = "aws secretsmanager get-secret-value --region ${local.primary_aws_region} --secret-id ${aws_secretsmanager_secret.this["admin-password"].name} --query SecretString --output text"
}

output "zone_id" {
  description = "The id of the hosted zone that has the registry's names."
  value       = local.zone_id
}

output "backups" {
  description = "The bucket of the backups, their destination for `meridian backup`, and the secret with their passphrase."
  value = !local.has_backups ? null : {
    bucket            = aws_s3_bucket.backups[0].bucket
    destination       = local.backup_destinations[0]
    passphrase_secret = aws_secretsmanager_secret.this["backup-passphrase"].name
  }
}
