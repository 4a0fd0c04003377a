# Tests of modules/region on its own, whose resources the tests of the root module cannot inspect.

mock_provider "aws" {
  mock_data "aws_availability_zones" {
    defaults = { names = ["zone-b", "zone-a", "zone-c"] }
  }
  mock_data "aws_partition" {
    defaults = { partition = "aws" }
  }
  mock_data "aws_ssm_parameter" {
    defaults = { insecure_value = "ami-0123456789abcdef0" }
  }
  mock_resource "aws_kms_key" {
    defaults = { arn = "arn:aws:kms:eu-central-1:123456789012:key/test" }
  }
  mock_resource "aws_lb" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-central-1:123456789012:loadbalancer/net/test/1" }
  }
  mock_resource "aws_lb_target_group" {
    defaults = { arn = "arn:aws:elasticloadbalancing:eu-central-1:123456789012:targetgroup/test/1" }
  }
}

run "etcd_egress" {
  command = plan

  module {
    source = "./modules/region"
  }

  variables {
    cluster_name    = "meridian"
    name            = "eu"
    aws_region      = "eu-central-1"
    cidr            = "10.1.0.0/16"
    bundle_path     = "versions.tf"
    certificate_arn = "arn:aws:acm:eu-central-1:123456789012:certificate/test"
    client_cidrs    = ["0.0.0.0/0"]
    member_cidrs    = { eu = "10.1.0.0/16" }
    etcd            = { cidrs = ["10.9.0.0/24"], port = 2379 }
  }

  assert {
    condition     = [for rule in aws_vpc_security_group_egress_rule.node : rule.cidr_ipv4 if rule.to_port == 2379] == ["10.9.0.0/24"]
    error_message = "The nodes must be allowed to connect to etcd's port in its networks only."
  }
}
