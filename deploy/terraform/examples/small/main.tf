# Three regions with one small node each. `tofu destroy` deletes everything, including the images.

provider "aws" {
  region = "eu-central-1"
}

module "meridian" {
  source = "../.."

  domain_name = var.domain_name
  zone_id     = var.zone_id
  bundle_path = "${path.module}/../../../../dist/meridian-linux-x86_64.tar.gz"

  client_cidrs = var.client_cidrs

  primary_region = "eu"
  regions = {
    eu = { aws_region = "eu-central-1", cidr = "10.71.0.0/24", voters = 1, instance_type = "t3.medium", volume_size_gib = 50 }
    us = { aws_region = "us-east-2", cidr = "10.72.0.0/24", voters = 1, instance_type = "t3.medium", volume_size_gib = 50 }
    ap = { aws_region = "ap-southeast-1", cidr = "10.73.0.0/24", voters = 1, instance_type = "t3.medium", volume_size_gib = 50 }
  }

  deletion_protection = false
}
