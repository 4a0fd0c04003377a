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
  mock_resource "aws_sns_topic" {
    defaults = { arn = "arn:aws:sns:eu-central-1:123456789012:test" }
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

variables {
  cluster_name    = "meridian"
  name            = "eu"
  aws_region      = "eu-central-1"
  cidr            = "10.1.0.0/16"
  bundle_path     = "versions.tf"
  certificate_arn = "arn:aws:acm:eu-central-1:123456789012:certificate/test"
  client_cidrs    = ["0.0.0.0/0"]
  member_cidrs    = { eu = "10.1.0.0/16" }
}

run "etcd_egress" {
  command = plan

  module {
    source = "./modules/region"
  }

  variables {
    etcd = { cidrs = ["10.9.0.0/24"], port = 2379 }
  }

  assert {
    condition     = [for rule in aws_vpc_security_group_egress_rule.node : rule.cidr_ipv4 if rule.to_port == 2379] == ["10.9.0.0/24"]
    error_message = "The nodes must be allowed to connect to etcd's port in its networks only."
  }
}

run "load_balancers" {
  command = plan

  module {
    source = "./modules/region"
  }

  variables {
    internal = true
  }

  assert {
    condition = alltrue([
      for group in [aws_lb_target_group.this, aws_lb_target_group.primary[0]] :
      !tobool(group.preserve_client_ip) && group.proxy_protocol_v2
    ])
    error_message = "Across zones, the client's address must be sent with the PROXY protocol and not be preserved."
  }

  assert {
    condition = !anytrue([
      for group in [aws_lb_target_group.this, aws_lb_target_group.primary[0]] :
      group.target_health_state[0].enable_unhealthy_connection_termination
    ])
    error_message = "A node that stops must be able to finish its transfers."
  }

  assert {
    condition     = output.load_balancer_cidrs == tolist(aws_subnet.private[*].cidr_block)
    error_message = "An internal load balancer is in the private subnets."
  }
}

run "every_option_of_the_user_data" {
  command = plan

  module {
    source = "./modules/region"
  }

  variables {
    bundle             = { url = "https://example.com/meridian.tar.gz", sha256 = sha256("") }
    log_retention_days = 30
    alarms             = { emails = [] }
    outbound = {
      proxy       = "http://proxy:3128"
      proxy_cidrs = ["10.9.0.0/24"]
      no_proxy    = ["169.254.169.254", "corp.example"]
      # The longest CA that the root module accepts, and as hard to compress as a real one.
      ca = substr(join("", [for index in range(60) : base64sha512(index)]), 0, 5000)
    }
  }

  assert {
    condition     = length(aws_instance.node["eu-1"].user_data) < 16384
    error_message = "EC2 accepts at most 16 KiB of user data."
  }

  assert {
    condition = alltrue([
      for text in ["https_proxy=http://proxy:3128\nno_proxy=169.254.169.254,corp.example\n", "update-ca-trust", "retry curl", sha256(""), "/meridian/meridian"] :
      strcontains(aws_instance.node["eu-1"].user_data, text)
    ])
    error_message = "The instance needs the proxy, the CA, the bundle with its checksum, and the log group."
  }

  assert {
    condition     = [for rule in aws_vpc_security_group_egress_rule.node : rule.cidr_ipv4 if rule.to_port == 3128] == ["10.9.0.0/24"]
    error_message = "The nodes must be allowed to connect to the proxy."
  }

  assert {
    condition     = length(aws_s3_object.bundle) == 0 && !strcontains(aws_iam_role_policy.node.policy, "ReadBundle")
    error_message = "A bundle at an https:// URL needs neither an object nor a permission."
  }
}
