# Scheduled backups. A member writes them to one bucket, and modules/region/templates/monitor.py reports the results.

locals {
  has_backups       = var.backups != null
  backup_aws_region = local.has_backups ? var.regions[var.backups.region].aws_region : null
  alarms            = var.alarms == null && local.has_backups ? { emails = toset([]) } : var.alarms

  backup_destinations = [for bucket in aws_s3_bucket.backups : "s3://${bucket.bucket}/meridian?region=${local.backup_aws_region}"]

  region_backups = !local.has_backups ? null : {
    aws_region = local.backup_aws_region
    bucket_arn = aws_s3_bucket.backups[0].arn
    spec = {
      destination = local.backup_destinations[0]
      interval    = var.backups.interval_hours % 24 == 0 ? "${var.backups.interval_hours / 24}d" : "${var.backups.interval_hours}h" # As `meridian get` prints it.
      keep        = var.backups.keep
      region      = var.backups.region
    }
  }
}

ephemeral "random_password" "backup" {
  length  = 43
  special = false
}

resource "aws_secretsmanager_secret_version" "backup_passphrase" {
  count  = local.has_backups ? 1 : 0
  region = local.primary_aws_region

  secret_id                = aws_secretsmanager_secret.this["backup-passphrase"].id
  secret_string_wo         = ephemeral.random_password.backup.result
  secret_string_wo_version = 1
}

################################################################################
# The bucket
################################################################################

resource "aws_s3_bucket" "backups" {
  #checkov:skip=CKV_AWS_18:Access logs belong in the organization's own log archive.
  #checkov:skip=CKV_AWS_144:A copy in another region could break the cluster's residency rules.
  #checkov:skip=CKV_AWS_145:Meridian encrypts the backups, which must stay readable if the cluster's KMS keys are lost.
  #checkov:skip=CKV2_AWS_62:Nothing consumes the bucket's events.
  count  = local.has_backups ? 1 : 0
  region = local.backup_aws_region

  bucket_prefix = "${var.name}-backups-"
  force_destroy = !var.deletion_protection
  tags          = local.tags
}

resource "aws_s3_bucket_versioning" "backups" {
  count  = local.has_backups ? 1 : 0
  region = local.backup_aws_region
  bucket = aws_s3_bucket.backups[0].id

  versioning_configuration {
    status = "Enabled"
  }
}

resource "aws_s3_bucket_public_access_block" "backups" {
  count  = local.has_backups ? 1 : 0
  region = local.backup_aws_region
  bucket = aws_s3_bucket.backups[0].id

  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_bucket_lifecycle_configuration" "backups" {
  count  = local.has_backups ? 1 : 0
  region = local.backup_aws_region
  bucket = aws_s3_bucket.backups[0].id

  rule {
    id     = "expire-deleted-files"
    status = "Enabled"

    filter {}

    noncurrent_version_expiration {
      noncurrent_days = var.backups.recovery_days
    }

    expiration {
      expired_object_delete_marker = true
    }

    abort_incomplete_multipart_upload {
      days_after_initiation = 7
    }
  }

  depends_on = [aws_s3_bucket_versioning.backups]
}

# Object Lock would not do: it counts from an object's creation, and new backups share the layers of old ones.
resource "aws_s3_bucket_policy" "backups" {
  count  = local.has_backups ? 1 : 0
  region = local.backup_aws_region
  bucket = aws_s3_bucket_public_access_block.backups[0].bucket

  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      for statement in concat(
        [{ Action = ["s3:*"], Condition = { Bool = { "aws:SecureTransport" = "false" } } }],
        [for action in ["s3:DeleteObjectVersion", "s3:DeleteBucket"] : { Action = [action] } if var.deletion_protection],
      ) :
      merge(statement, {
        Effect    = "Deny"
        Principal = "*"
        Resource  = [aws_s3_bucket.backups[0].arn, "${aws_s3_bucket.backups[0].arn}/*"]
      })
    ]
  })
}

# Removing `backups` or changing its region starts with this resource, as a destroy does with deletion_protection.
resource "terraform_data" "backup_protection" {
  count = local.has_backups ? 1 : 0

  input            = var.deletion_protection
  triggers_replace = local.backup_aws_region

  provisioner "local-exec" {
    when    = destroy
    command = self.output ? "echo 'The bucket of backups is protected. First apply with deletion_protection = false.' && exit 1" : "exit 0"
  }

  depends_on = [
    aws_s3_bucket_lifecycle_configuration.backups,
    aws_s3_bucket_policy.backups,
    aws_secretsmanager_secret_version.backup_passphrase,
  ]
}

################################################################################
# The alarms
################################################################################

resource "aws_cloudwatch_metric_alarm" "backup_failed" {
  count  = local.has_backups ? 1 : 0
  region = local.backup_aws_region

  alarm_name          = "${var.name}-backup-failed"
  alarm_description   = "The last backup failed. `meridian backup list` shows the reason."
  namespace           = "Meridian"
  metric_name         = "BackupFailed"
  dimensions          = { Cluster = var.name }
  statistic           = "Maximum"
  comparison_operator = "GreaterThanThreshold"
  threshold           = 0
  period              = 300
  evaluation_periods  = 1
  treat_missing_data  = "ignore"
  alarm_actions       = [module.region[var.backups.region].alarm_topic_arn]
  ok_actions          = [module.region[var.backups.region].alarm_topic_arn]
  tags                = local.tags
}

resource "aws_cloudwatch_metric_alarm" "backup_overdue" {
  count  = local.has_backups ? 1 : 0
  region = local.backup_aws_region

  alarm_name          = "${var.name}-backup-overdue"
  alarm_description   = "No backup has succeeded for two intervals, or no leader reports on them. Run `meridian backup list`."
  namespace           = "Meridian"
  metric_name         = "BackupAgeSeconds"
  dimensions          = { Cluster = var.name }
  statistic           = "Minimum"
  comparison_operator = "GreaterThanThreshold"
  threshold           = 2 * 3600 * var.backups.interval_hours
  period              = 300
  evaluation_periods  = 6
  treat_missing_data  = "breaching"
  alarm_actions       = [module.region[var.backups.region].alarm_topic_arn]
  ok_actions          = [module.region[var.backups.region].alarm_topic_arn]
  tags                = local.tags
}
