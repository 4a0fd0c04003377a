# The secrets are ephemeral values that go into write-only attributes, so neither the state nor a plan contains them.
# Each is written once, and Secrets Manager replicates it to the other regions.

ephemeral "random_password" "join_token" {
  length  = 43
  special = false
}

ephemeral "random_password" "admin" {
  length  = 32
  special = false
}

locals {
  primary_aws_region = var.regions[var.primary_region].aws_region

  secrets = merge(
    {
      join-token     = "The reusable token with which a node that has an empty volume joins Meridian's cluster"
      admin-password = "The first password of Meridian's user admin"
    },
    local.uses_cloudfront ? { cloudfront-key = "The key with which Meridian signs CloudFront URLs" } : {},
    local.has_backups ? { backup-passphrase = "The passphrase without which Meridian's backups cannot be restored" } : {},
    local.has_outbound_ca ? { outbound-ca = "Further CA certificates that Meridian trusts for outbound requests" } : {},
    local.etcd_secrets,
  )
}

resource "aws_secretsmanager_secret" "this" {
  #checkov:skip=CKV2_AWS_57:The cluster must register a new join token, and the password is used only once.
  for_each = local.secrets
  region   = local.primary_aws_region

  name                    = "${var.name}/${each.key}"
  description             = each.value
  kms_key_id              = module.region[var.primary_region].kms_key_arn
  recovery_window_in_days = var.deletion_protection ? 30 : 0
  tags                    = local.tags

  dynamic "replica" {
    for_each = { for name, region in var.regions : name => region if name != var.primary_region }

    content {
      region     = replica.value.aws_region
      kms_key_id = module.region[replica.key].kms_key_arn
    }
  }
}

resource "aws_secretsmanager_secret_version" "join_token" {
  region = local.primary_aws_region

  secret_id                = aws_secretsmanager_secret.this["join-token"].id
  secret_string_wo         = ephemeral.random_password.join_token.result
  secret_string_wo_version = 1

  # After a rotation, the second label keeps this version from being deleted and then written again with a new token.
  version_stages = ["AWSCURRENT", "terraform"]

  lifecycle {
    ignore_changes = [version_stages]
  }
}

resource "aws_secretsmanager_secret_version" "admin_password" {
  region = local.primary_aws_region

  secret_id                = aws_secretsmanager_secret.this["admin-password"].id
  secret_string_wo         = ephemeral.random_password.admin.result
  secret_string_wo_version = 1
}

resource "aws_secretsmanager_secret_version" "cloudfront_key" {
  count  = local.uses_cloudfront ? 1 : 0
  region = local.primary_aws_region

  secret_id        = aws_secretsmanager_secret.this["cloudfront-key"].id
  secret_string_wo = var.cloudfront_private_key
  # The private key is written again whenever the public key changes.
  secret_string_wo_version = parseint(substr(sha256(trimspace(var.cloudfront_public_key)), 0, 7), 16)
}
