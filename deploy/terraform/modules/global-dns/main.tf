# /healthz fails in a region without a quorum. If every region fails, Route 53 treats all of them as healthy.
resource "aws_route53_health_check" "this" {
  for_each = { for name, region in var.regions : name => region if var.create_health_checks }

  type              = "HTTPS"
  fqdn              = each.value.dns_name
  port              = 443
  resource_path     = "/healthz"
  request_interval  = 10
  failure_threshold = 2
  tags              = merge(var.tags, { Name = "${each.key}.${var.domain_name}" })
}

resource "aws_route53_record" "latency" {
  #checkov:skip=CKV2_AWS_23:The alias points to a load balancer in another module.
  for_each = var.regions

  zone_id         = var.zone_id
  name            = var.domain_name
  type            = "A"
  set_identifier  = each.key
  health_check_id = var.create_health_checks ? aws_route53_health_check.this[each.key].id : null

  latency_routing_policy {
    region = each.value.aws_region
  }

  alias {
    name                   = each.value.dns_name
    zone_id                = each.value.zone_id
    evaluate_target_health = true
  }
}

resource "aws_route53_record" "regional" {
  #checkov:skip=CKV2_AWS_23:The alias points to a load balancer in another module.
  for_each = var.regions

  zone_id = var.zone_id
  name    = "${each.key}.${var.domain_name}"
  type    = "A"

  alias {
    name                   = each.value.dns_name
    zone_id                = each.value.zone_id
    evaluate_target_health = false
  }
}
