# Route 53's health checks cannot reach private addresses, but an alias record inherits the health of a load balancer.
# An internal region therefore has a second one, which checks /healthz, for the primary set of DNS records.
#
# A second target group on the first load balancer would not do. Route 53 would then consider that one unhealthy without
# a quorum too, and could no longer tell a region that still serves pulls from one that is down.

resource "aws_lb" "primary" {
  #checkov:skip=CKV_AWS_91:The nodes log every request with the client's address and identity.
  #checkov:skip=CKV_AWS_150:Deletion protection is on by default. Only the small example turns it off.
  #checkov:skip=CKV2_AWS_20:There is no HTTP listener to redirect.
  count  = var.internal ? 1 : 0
  region = var.aws_region

  name_prefix                      = "prim-" # The region's own name may already have the maximum length.
  load_balancer_type               = "network"
  internal                         = true
  subnets                          = local.vpc.load_balancer_subnet_ids
  security_groups                  = [aws_security_group.load_balancer.id]
  enable_cross_zone_load_balancing = true
  enable_deletion_protection       = var.deletion_protection
  tags                             = merge(local.tags, { Name = "${local.name}-primary" })
}

resource "aws_lb_target_group" "primary" {
  count  = var.internal ? 1 : 0
  region = var.aws_region

  name_prefix          = "prim-"
  vpc_id               = local.vpc.id
  target_type          = "ip"
  protocol             = "TLS"
  port                 = 5000
  preserve_client_ip   = false
  proxy_protocol_v2    = true
  deregistration_delay = 30
  tags                 = merge(local.tags, { Name = "${local.name}-primary" })

  # If every node fails this check, the load balancer uses all of them, so clients with an old DNS answer can still pull.
  health_check {
    protocol            = "HTTPS"
    path                = "/healthz"
    interval            = 5
    timeout             = 4
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }

  # A drained node must be able to finish its uploads and downloads.
  target_health_state {
    enable_unhealthy_connection_termination = false
  }
}

resource "aws_lb_target_group_attachment" "primary" {
  for_each = { for name, node in local.nodes : name => node if var.internal }
  region   = var.aws_region

  target_group_arn = aws_lb_target_group.primary[0].arn
  target_id        = aws_network_interface.node[each.key].private_ip
}

resource "aws_lb_listener" "primary" {
  count  = var.internal ? 1 : 0
  region = var.aws_region

  load_balancer_arn = aws_lb.primary[0].arn
  protocol          = "TLS"
  port              = 443
  certificate_arn   = var.certificate_arn
  ssl_policy        = "ELBSecurityPolicy-TLS13-1-2-2021-06"
  alpn_policy       = "HTTP1Only"
  tags              = local.tags

  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.primary[0].arn
  }
}
