terraform {
  # Write-only attributes, which keep the secrets out of the state, need version 1.11 of OpenTofu or Terraform.
  required_version = ">= 1.11"

  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = ">= 6.46, < 7.0"
    }
    random = {
      source  = "hashicorp/random"
      version = ">= 3.7"
    }
  }
}
