locals {
  blob_prefix     = "registry/"
  uses_cloudfront = var.cloudfront != null

  # The statements that let this region's CloudFront distribution, and no other, read layers.
  cloudfront_access = [
    for arn in aws_cloudfront_distribution.this[*].arn : {
      Effect    = "Allow"
      Principal = { Service = "cloudfront.amazonaws.com" }
      Condition = { StringEquals = { "aws:SourceArn" = arn } }
    }
  ]
}

################################################################################
# The key for the bucket, the volumes and the secrets
################################################################################

resource "aws_kms_key" "this" {
  region = var.aws_region

  description         = "Meridian ${local.name}"
  enable_key_rotation = true
  tags                = local.tags

  policy = jsonencode({
    Version = "2012-10-17"
    Statement = concat(
      [{
        Effect    = "Allow"
        Principal = { AWS = "arn:${local.partition}:iam::${local.account_id}:root" }
        Action    = "kms:*"
        Resource  = "*"
      }],
      [for access in local.cloudfront_access : merge(access, { Action = "kms:Decrypt", Resource = "*" })],
    )
  })
}

resource "aws_kms_alias" "this" {
  region = var.aws_region

  name          = "alias/${local.name}"
  target_key_id = aws_kms_key.this.key_id
}

################################################################################
# The bucket
################################################################################

resource "aws_s3_bucket" "this" {
  #checkov:skip=CKV_AWS_18:The nodes record every pull and push in their audit trail.
  #checkov:skip=CKV_AWS_21:Layers never change, and versions of collected layers would cost money for ever.
  #checkov:skip=CKV_AWS_144:Meridian replicates layers itself, according to its residency rules.
  #checkov:skip=CKV2_AWS_62:Nothing consumes the bucket's events.
  region = var.aws_region

  bucket_prefix = "${local.name}-"
  force_destroy = !var.deletion_protection
  tags          = local.tags

  lifecycle {
    ignore_changes = [bucket_prefix]
  }
}

resource "aws_s3_bucket_server_side_encryption_configuration" "this" {
  region = var.aws_region
  bucket = aws_s3_bucket.this.id

  rule {
    bucket_key_enabled = true

    apply_server_side_encryption_by_default {
      sse_algorithm     = "aws:kms"
      kms_master_key_id = aws_kms_key.this.arn
    }
  }
}

resource "aws_s3_bucket_public_access_block" "this" {
  region = var.aws_region
  bucket = aws_s3_bucket.this.id

  block_public_acls       = true
  block_public_policy     = true
  ignore_public_acls      = true
  restrict_public_buckets = true
}

resource "aws_s3_bucket_lifecycle_configuration" "this" {
  region = var.aws_region
  bucket = aws_s3_bucket.this.id

  rule {
    id     = "abort-incomplete-uploads"
    status = "Enabled"

    filter {}

    abort_incomplete_multipart_upload {
      days_after_initiation = 7
    }
  }
}

resource "aws_s3_bucket_policy" "this" {
  region = var.aws_region
  bucket = aws_s3_bucket_public_access_block.this.bucket

  policy = jsonencode({
    Version = "2012-10-17"
    Statement = concat(
      [{
        Effect    = "Deny"
        Principal = "*"
        Action    = "s3:*"
        Resource  = [aws_s3_bucket.this.arn, "${aws_s3_bucket.this.arn}/*"]
        Condition = { Bool = { "aws:SecureTransport" = "false" } }
      }],
      [
        for access in local.cloudfront_access :
        merge(access, { Action = "s3:GetObject", Resource = "${aws_s3_bucket.this.arn}/${local.blob_prefix}*bytes/*" })
      ],
    )
  })
}

resource "aws_s3_object" "bundle" {
  count  = var.bundle == null ? 1 : 0
  region = var.aws_region
  bucket = aws_s3_bucket_server_side_encryption_configuration.this.bucket

  key         = "release/meridian.tar.gz"
  source      = var.bundle_path
  source_hash = filesha256(var.bundle_path)
  kms_key_id  = aws_kms_key.this.arn

  # An object can have only ten tags.
  override_provider {
    default_tags {
      tags = {}
    }
  }
}

locals {
  bundle_url = var.bundle == null ? "s3://${aws_s3_object.bundle[0].bucket}/${aws_s3_object.bundle[0].key}" : var.bundle.url
}

################################################################################
# CloudFront
################################################################################

resource "aws_cloudfront_origin_access_control" "this" {
  count = local.uses_cloudfront ? 1 : 0

  name                              = local.name
  origin_access_control_origin_type = "s3"
  signing_behavior                  = "always"
  signing_protocol                  = "sigv4"
}

resource "aws_cloudfront_distribution" "this" {
  #checkov:skip=CKV_AWS_68:Only signed URLs are served, so there is nothing for a web application firewall to filter.
  #checkov:skip=CKV2_AWS_47:Only signed URLs are served, so there is nothing for a web application firewall to filter.
  #checkov:skip=CKV_AWS_86:The nodes record each redirect in their audit trail.
  #checkov:skip=CKV_AWS_174:The minimum TLS version cannot be set with CloudFront's own certificate.
  #checkov:skip=CKV2_AWS_42:Clients reach the distribution only through redirects, so it needs no name of its own.
  #checkov:skip=CKV_AWS_305:The distribution serves layers, and has no root page.
  #checkov:skip=CKV2_AWS_32:The distribution serves layers, and no pages that need security headers.
  #checkov:skip=CKV_AWS_310:Object names differ between the buckets, so another origin cannot stand in.
  #checkov:skip=CKV_AWS_374:Role bindings decide who gets a signed URL.
  count = local.uses_cloudfront ? 1 : 0

  enabled         = true
  is_ipv6_enabled = true
  comment         = "Meridian ${local.name}"
  tags            = local.tags

  origin {
    origin_id                = "bucket"
    domain_name              = aws_s3_bucket.this.bucket_regional_domain_name
    origin_access_control_id = aws_cloudfront_origin_access_control.this[0].id
  }

  default_cache_behavior {
    target_origin_id       = "bucket"
    allowed_methods        = ["GET", "HEAD"]
    cached_methods         = ["GET", "HEAD"]
    viewer_protocol_policy = "https-only"
    trusted_key_groups     = [var.cloudfront.key_group_id]
    cache_policy_id        = "b2884449-e4de-46a7-ac36-70bc7f1ddd6d" # Managed-CachingOptimizedForUncompressedObjects
  }

  restrictions {
    geo_restriction {
      restriction_type = "none"
    }
  }

  viewer_certificate {
    cloudfront_default_certificate = true
  }
}
