locals {
  full_regions = { for name, region in var.regions : name => region if region.is_full }
}

# /healthz fails in a region that is drained, has no quorum, or has a partial failure while another region is well.
resource "aws_route53_health_check" "this" {
  for_each = { for name, region in local.full_regions : name => region if var.create_health_checks }

  type              = "HTTPS"
  fqdn              = each.value.dns_name
  port              = 443
  resource_path     = "/healthz"
  request_interval  = 10
  failure_threshold = 2
  tags              = merge(var.tags, { Name = "${each.key}.${var.domain_name}" })
}

# The global name uses the primary set while any region in it is healthy, and otherwise the secondary set.
resource "aws_route53_record" "failover" {
  #checkov:skip=CKV2_AWS_23:The alias points to other records in the same zone.
  for_each = { PRIMARY = aws_route53_record.latency, SECONDARY = aws_route53_record.fallback }

  zone_id        = var.zone_id
  name           = var.domain_name
  type           = "A"
  set_identifier = lower(each.key)

  failover_routing_policy {
    type = each.key
  }

  alias {
    name                   = values(each.value)[0].name
    zone_id                = var.zone_id
    evaluate_target_health = true
  }
}

# The primary set: the nearest region that passes /healthz. Either a health check or the load balancer `primary` tests that.
resource "aws_route53_record" "latency" {
  #checkov:skip=CKV2_AWS_23:The alias points to a load balancer in another module.
  for_each = local.full_regions

  zone_id         = var.zone_id
  name            = "primary.failover.${var.domain_name}"
  type            = "A"
  set_identifier  = each.key
  health_check_id = var.create_health_checks ? aws_route53_health_check.this[each.key].id : null

  latency_routing_policy {
    region = each.value.aws_region
  }

  alias {
    name                   = each.value.primary == null ? each.value.dns_name : each.value.primary.dns_name
    zone_id                = each.value.primary == null ? each.value.zone_id : each.value.primary.zone_id
    evaluate_target_health = true
  }
}

# The secondary set: the nearest region whose load balancer has a node that passes /healthz?scope=local.
resource "aws_route53_record" "fallback" {
  #checkov:skip=CKV2_AWS_23:The alias points to a load balancer in another module.
  for_each = local.full_regions

  zone_id        = var.zone_id
  name           = "secondary.failover.${var.domain_name}"
  type           = "A"
  set_identifier = each.key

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
