# A private deployment in three regions with two nodes each, in different zones. Five voters tolerate the loss of a
# region or of any two nodes. Configure a remote, locked and encrypted backend for the state before you apply this.

provider "aws" {
  region = "eu-central-1"
}

locals {
  size = { nodes = 2, instance_type = "m7i.xlarge", volume_size_gib = 200 }
}

module "meridian" {
  source = "../.."

  name        = "registry"
  domain_name = var.domain_name
  bundle      = var.bundle

  internal         = true
  private_zone     = { client_vpcs = var.client_vpcs }
  certificate_arns = var.certificate_arns
  client_cidrs     = var.client_cidrs

  primary_region = "eu"
  regions = {
    eu = merge(local.size, { aws_region = "eu-central-1", cidr = "10.81.0.0/20", voters = 2 })
    us = merge(local.size, { aws_region = "us-east-2", cidr = "10.82.0.0/20", voters = 2 })
    ap = merge(local.size, { aws_region = "ap-southeast-1", cidr = "10.83.0.0/20", voters = 1 })
  }

  backups            = { region = "us" }
  alarms             = { emails = var.alarm_emails }
  log_retention_days = 90
  monitoring_cidrs   = ["10.80.0.0/12"]

  outbound                 = var.outbound
  permissions_boundary_arn = var.permissions_boundary_arn
  cloudfront_public_key    = var.cloudfront_public_key
  cloudfront_private_key   = var.cloudfront_private_key
  deletion_protection      = var.deletion_protection

  settings = {
    audit = { max_bytes = 20 * 1024 * 1024 * 1024 }
    # Uploads stop early enough to leave room for the metadata.
    storage = { min_free_bytes = 10 * 1024 * 1024 * 1024 }
  }

  tags = { Environment = "production" }
}
