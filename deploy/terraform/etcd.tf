# The connection to the user's own etcd cluster. A node fetches files only from Secrets Manager, so the certificates are
# stored there too, although they are public.

locals {
  etcd_uses_ca          = var.etcd == null ? false : var.etcd.ca != null
  etcd_uses_certificate = var.etcd == null ? false : var.etcd.certificate != null
  etcd_uses_password    = var.etcd == null ? false : var.etcd.username != null

  etcd_secrets = merge(
    local.etcd_uses_ca ? { etcd-ca = "The CA certificates with which Meridian verifies etcd" } : {},
    local.etcd_uses_certificate ? { etcd-certificate = "Meridian's client certificate for etcd" } : {},
    local.etcd_uses_certificate ? { etcd-key = "The key of Meridian's client certificate for etcd" } : {},
    local.etcd_uses_password ? { etcd-password = "The password of Meridian's user in etcd" } : {},
  )

  # The section [etcd] of each region. There is none without var.etcd.
  etcd_sections = {
    for name, region in var.regions : name => {
      etcd = {
        endpoints     = region.etcd_endpoints != null ? region.etcd_endpoints : var.etcd.endpoints
        prefix        = var.etcd.prefix
        ca            = local.etcd_uses_ca ? "/etc/meridian/secrets/etcd-ca" : ""
        certificate   = local.etcd_uses_certificate ? "/etc/meridian/secrets/etcd-certificate" : ""
        key           = local.etcd_uses_certificate ? "/etc/meridian/secrets/etcd-key" : ""
        username      = local.etcd_uses_password ? var.etcd.username : ""
        password_file = local.etcd_uses_password ? "/etc/meridian/secrets/etcd-password" : ""
      }
    } if var.etcd != null
  }
}

resource "aws_secretsmanager_secret_version" "etcd_ca" {
  count  = local.etcd_uses_ca ? 1 : 0
  region = local.primary_aws_region

  secret_id     = aws_secretsmanager_secret.this["etcd-ca"].id
  secret_string = var.etcd.ca
}

resource "aws_secretsmanager_secret_version" "etcd_certificate" {
  count  = local.etcd_uses_certificate ? 1 : 0
  region = local.primary_aws_region

  secret_id     = aws_secretsmanager_secret.this["etcd-certificate"].id
  secret_string = var.etcd.certificate
}

resource "aws_secretsmanager_secret_version" "etcd_key" {
  count  = local.etcd_uses_certificate ? 1 : 0
  region = local.primary_aws_region

  secret_id        = aws_secretsmanager_secret.this["etcd-key"].id
  secret_string_wo = var.etcd_private_key
  # The private key is written again whenever the certificate changes.
  secret_string_wo_version = parseint(substr(sha256(trimspace(var.etcd.certificate)), 0, 7), 16)
}

resource "aws_secretsmanager_secret_version" "etcd_password" {
  count  = local.etcd_uses_password ? 1 : 0
  region = local.primary_aws_region

  secret_id                = aws_secretsmanager_secret.this["etcd-password"].id
  secret_string_wo         = var.etcd_password
  secret_string_wo_version = var.etcd.password_version
}
