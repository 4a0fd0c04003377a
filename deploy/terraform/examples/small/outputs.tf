output "url" {
  description = "The URL of the registry."
  value       = module.meridian.url
}

output "regions" {
  description = "Each region's URL, VPC, bucket and security group."
  value       = module.meridian.regions
}

output "nodes" {
  description = "The nodes, with their addresses and instances."
  value       = module.meridian.nodes
}

output "create_command" {
  description = "The command that creates the cluster. Run it once, when all nodes have started."
  value       = module.meridian.create_command
}

output "admin_password_command" {
  description = "The command that prints the first password of the user `admin`."
  value       = module.meridian.admin_password_command
}
