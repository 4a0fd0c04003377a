locals {
  tags    = merge(var.tags, { "meridian:cluster" = var.name })
  zone_id = var.private_zone == null ? var.zone_id : aws_route53_zone.private[0].zone_id
}

################################################################################
# Regions and DNS
################################################################################

module "region" {
  source   = "./modules/region"
  for_each = var.regions

  cluster_name       = var.name
  name               = each.key
  aws_region         = each.value.aws_region
  cidr               = each.value.cidr
  availability_zones = each.value.availability_zones
  vpc                = each.value.vpc

  nodes           = each.value.nodes
  serves_pulls    = each.value.role != "witness"
  instance_type   = each.value.instance_type
  volume_size_gib = each.value.volume_size_gib
  ami_id          = each.value.ami_id
  bundle_path     = var.bundle_path
  bundle          = var.bundle

  iam_policy_arns          = var.iam_policy_arns
  permissions_boundary_arn = var.permissions_boundary_arn

  backups            = local.region_backups
  alarms             = local.alarms
  log_retention_days = var.log_retention_days
  outbound           = merge(var.outbound, { no_proxy = local.no_proxy[each.key] })

  certificate_arn  = local.requests_certificates ? aws_acm_certificate_validation.this[each.key].certificate_arn : var.certificate_arns[each.key]
  internal         = var.internal
  client_cidrs     = var.client_cidrs
  monitoring_cidrs = var.monitoring_cidrs
  member_cidrs     = { for name, region in var.regions : name => region.cidr }
  etcd             = var.etcd == null ? null : { cidrs = var.etcd.cidrs, port = var.etcd.port }
  cloudfront       = local.uses_cloudfront ? { key_group_id = aws_cloudfront_key_group.this[0].id } : null

  deletion_protection = var.deletion_protection
  tags                = local.tags
}

resource "aws_route53_zone" "private" {
  #checkov:skip=CKV2_AWS_38:Route 53 does not offer DNSSEC signing for private hosted zones.
  #checkov:skip=CKV2_AWS_39:Route 53 offers query logs only for public hosted zones.
  count = var.private_zone == null ? 0 : 1

  name    = var.domain_name
  comment = "Meridian ${var.name}"
  tags    = local.tags

  dynamic "vpc" {
    for_each = concat(
      [for name, region in var.regions : { id = module.region[name].vpc_id, aws_region = region.aws_region }],
      var.private_zone.client_vpcs,
    )

    content {
      vpc_id     = vpc.value.id
      vpc_region = vpc.value.aws_region
    }
  }
}

module "global_dns" {
  source = "./modules/global-dns"

  zone_id              = local.zone_id
  domain_name          = var.domain_name
  create_health_checks = !var.internal
  tags                 = local.tags

  regions = {
    for name, region in var.regions : name => {
      aws_region = region.aws_region
      dns_name   = module.region[name].load_balancer.dns_name
      zone_id    = module.region[name].load_balancer.zone_id
      primary    = module.region[name].primary_load_balancer
      is_full    = region.role == null
    }
  }
}

# A destroy of the cluster or of a region starts with this resource, because it depends on all others. If it fails,
# nothing else is destroyed. The argument prevent_destroy cannot be used, because it takes no variable.
resource "terraform_data" "deletion_protection" {
  for_each = var.regions
  input    = var.deletion_protection

  provisioner "local-exec" {
    when    = destroy
    command = self.output ? "echo 'Region ${each.key} is protected. First apply with deletion_protection = false.' && exit 1" : "exit 0"
  }

  depends_on = [
    module.region,
    module.global_dns,
    aws_route.peer,
    aws_ssm_parameter.config,
    aws_secretsmanager_secret_version.join_token,
    aws_secretsmanager_secret_version.admin_password,
    aws_secretsmanager_secret_version.cloudfront_key,
    aws_secretsmanager_secret_version.etcd_ca,
    aws_secretsmanager_secret_version.etcd_certificate,
    aws_secretsmanager_secret_version.etcd_key,
    aws_secretsmanager_secret_version.etcd_password,
    aws_secretsmanager_secret_version.outbound_ca,
    terraform_data.backup_protection,
    aws_cloudwatch_metric_alarm.backup_failed,
    aws_cloudwatch_metric_alarm.backup_overdue,
  ]
}

################################################################################
# Certificates of the load balancers
################################################################################

locals {
  requests_certificates = length(var.certificate_arns) == 0
  certificate_regions   = { for name, region in var.regions : name => region if local.requests_certificates }
}

data "aws_route53_zone" "validation" {
  count = local.requests_certificates ? 1 : 0

  zone_id = var.zone_id

  lifecycle {
    postcondition {
      condition     = self.private_zone != true
      error_message = "zone_id is a private hosted zone, in which ACM cannot validate a certificate. Set certificate_arns."
    }
  }
}

resource "aws_acm_certificate" "this" {
  #checkov:skip=CKV2_AWS_71:The wildcard covers only the regional names below the registry's own name.
  for_each = local.certificate_regions
  region   = each.value.aws_region

  domain_name               = var.domain_name
  subject_alternative_names = ["*.${var.domain_name}"]
  validation_method         = "DNS"
  tags                      = local.tags

  lifecycle {
    create_before_destroy = true
  }
}

locals {
  # ACM asks for the same record for a name and its wildcard, in all regions of an account.
  validation = !local.requests_certificates ? null : one([
    for option in aws_acm_certificate.this[var.primary_region].domain_validation_options :
    option if option.domain_name == var.domain_name
  ])
}

resource "aws_route53_record" "validation" {
  count = length(data.aws_route53_zone.validation)

  zone_id         = var.zone_id
  name            = local.validation.resource_record_name
  type            = "CNAME"
  records         = [local.validation.resource_record_value]
  ttl             = 300
  allow_overwrite = true
}

resource "aws_acm_certificate_validation" "this" {
  for_each = local.certificate_regions
  region   = each.value.aws_region

  certificate_arn = aws_acm_certificate.this[each.key].arn

  depends_on = [aws_route53_record.validation]
}

################################################################################
# CloudFront's key, which all regions share
################################################################################

locals {
  uses_cloudfront = var.cloudfront_public_key != null
}

resource "aws_cloudfront_public_key" "this" {
  count = local.uses_cloudfront ? 1 : 0

  name_prefix = "${var.name}-"
  encoded_key = "${trimspace(var.cloudfront_public_key)}\n"

  lifecycle {
    create_before_destroy = true
  }
}

resource "aws_cloudfront_key_group" "this" {
  count = local.uses_cloudfront ? 1 : 0

  name  = var.name
  items = [aws_cloudfront_public_key.this[0].id]
}
