# The outbound proxy and the private CA. A node fetches files only from Secrets Manager, so the CA is stored there.

locals {
  has_proxy       = var.outbound.proxy != null
  has_outbound_ca = var.outbound.ca != null

  # The instance's credentials and the region's own bucket are always reached directly.
  no_proxy = {
    for name, region in var.regions :
    name => concat(["169.254.169.254", "s3.${region.aws_region}.amazonaws.com", ".s3.${region.aws_region}.amazonaws.com"], var.outbound.no_proxy)
  }

  # The section [outbound] of each region. It is left out unless it is needed.
  outbound_sections = {
    for name in keys(var.regions) : name => {
      outbound = {
        proxy    = local.has_proxy ? var.outbound.proxy : ""
        no_proxy = local.no_proxy[name]
        ca_file  = local.has_outbound_ca ? "/etc/meridian/secrets/outbound-ca" : ""
      }
    } if local.has_proxy || local.has_outbound_ca
  }
}

resource "aws_secretsmanager_secret_version" "outbound_ca" {
  count  = local.has_outbound_ca ? 1 : 0
  region = local.primary_aws_region

  secret_id     = aws_secretsmanager_secret.this["outbound-ca"].id
  secret_string = var.outbound.ca
}
