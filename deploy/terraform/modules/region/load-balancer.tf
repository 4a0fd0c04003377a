# The load balancer terminates TLS and opens a second TLS connection to a node, which learns the client's address
# from a PROXY protocol header. Preserving that address would not work across zones: a NAT gateway may use one source
# port for two addresses of the load balancer, and the node would see the same connection twice.

resource "aws_lb" "this" {
  #checkov:skip=CKV_AWS_91:The nodes log every request with the client's address and identity.
  #checkov:skip=CKV_AWS_150:Deletion protection is on by default. Only the small example turns it off.
  #checkov:skip=CKV2_AWS_20:There is no HTTP listener to redirect.
  region = var.aws_region

  name                             = local.name
  load_balancer_type               = "network"
  internal                         = var.internal
  subnets                          = local.vpc.load_balancer_subnet_ids
  security_groups                  = [aws_security_group.load_balancer.id]
  enable_cross_zone_load_balancing = true
  enable_deletion_protection       = var.deletion_protection
  tags                             = local.tags

  depends_on = [aws_internet_gateway.this]
}

resource "aws_lb_target_group" "this" {
  region = var.aws_region

  name                 = local.name
  vpc_id               = local.vpc.id
  target_type          = "ip"
  protocol             = "TLS"
  port                 = 5000
  preserve_client_ip   = false
  proxy_protocol_v2    = true
  deregistration_delay = 30
  tags                 = local.tags

  # This check passes without a quorum, so a partitioned region keeps serving pulls.
  health_check {
    protocol            = "HTTPS"
    path                = "/healthz?scope=local"
    interval            = 5
    timeout             = 4
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }

  # A stopping node fails the check, and must be able to finish its uploads and downloads.
  target_health_state {
    enable_unhealthy_connection_termination = false
  }
}

resource "aws_lb_target_group_attachment" "node" {
  for_each = local.nodes
  region   = var.aws_region

  target_group_arn = aws_lb_target_group.this.arn
  target_id        = aws_network_interface.node[each.key].private_ip
}

resource "aws_lb_listener" "this" {
  region = var.aws_region

  load_balancer_arn = aws_lb.this.arn
  protocol          = "TLS"
  port              = 443
  certificate_arn   = var.certificate_arn
  ssl_policy        = "ELBSecurityPolicy-TLS13-1-2-2021-06"
  alpn_policy       = "HTTP1Only"
  tags              = local.tags

  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.this.arn
  }
}

resource "aws_security_group" "load_balancer" {
  region = var.aws_region

  name_prefix = "${local.name}-lb-"
  description = "Meridian load balancer"
  vpc_id      = local.vpc.id
  tags        = local.tags
}

resource "aws_vpc_security_group_ingress_rule" "clients" {
  for_each = toset(var.client_cidrs)
  region   = var.aws_region

  security_group_id = aws_security_group.load_balancer.id
  description       = "Clients"
  cidr_ipv4         = each.key
  ip_protocol       = "tcp"
  from_port         = 443
  to_port           = 443
}

data "aws_ec2_managed_prefix_list" "health_checkers" {
  count  = var.internal || contains(var.client_cidrs, "0.0.0.0/0") ? 0 : 1
  region = var.aws_region

  name = "com.amazonaws.${var.aws_region}.route53-healthchecks"
}

resource "aws_vpc_security_group_ingress_rule" "health_checkers" {
  count  = length(data.aws_ec2_managed_prefix_list.health_checkers)
  region = var.aws_region

  security_group_id = aws_security_group.load_balancer.id
  description       = "Route 53 health checks"
  prefix_list_id    = data.aws_ec2_managed_prefix_list.health_checkers[0].id
  ip_protocol       = "tcp"
  from_port         = 443
  to_port           = 443
}

resource "aws_vpc_security_group_egress_rule" "to_nodes" {
  region = var.aws_region

  security_group_id            = aws_security_group.load_balancer.id
  description                  = "Nodes"
  referenced_security_group_id = aws_security_group.node.id
  ip_protocol                  = "tcp"
  from_port                    = 5000
  to_port                      = 5000
}

resource "aws_vpc_security_group_ingress_rule" "from_load_balancer" {
  region = var.aws_region

  security_group_id            = aws_security_group.node.id
  description                  = "Load balancer"
  referenced_security_group_id = aws_security_group.load_balancer.id
  ip_protocol                  = "tcp"
  from_port                    = 5000
  to_port                      = 5000
}
