resource "aws_iam_role" "node" {
  name_prefix          = "${local.name}-"
  permissions_boundary = var.permissions_boundary_arn
  tags                 = local.tags

  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "ec2.amazonaws.com" } }]
  })
}

locals {
  optional_statements = flatten([
    [for url in [local.bundle_url] : {
      Sid      = "ReadBundle"
      Effect   = "Allow"
      Action   = ["s3:GetObject"]
      Resource = "arn:${local.partition}:s3:::${trimprefix(url, "s3://")}"
    } if startswith(url, "s3://")],
    # The nodes cannot delete a version, so whatever they delete or overwrite can be recovered.
    [for backups in var.backups[*] : {
      Sid      = "StoreBackups"
      Effect   = "Allow"
      Action   = ["s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
      Resource = [backups.bucket_arn, "${backups.bucket_arn}/*"]
    }],
    [for _ in var.alarms[*] : {
      Sid       = "PublishMetrics"
      Effect    = "Allow"
      Action    = ["cloudwatch:PutMetricData"]
      Resource  = "*"
      Condition = { StringEquals = { "cloudwatch:namespace" = "Meridian" } }
    }],
    [for group in aws_cloudwatch_log_group.this : {
      Sid      = "SendLogs"
      Effect   = "Allow"
      Action   = ["logs:CreateLogStream", "logs:DescribeLogStreams", "logs:PutLogEvents"]
      Resource = "${group.arn}:*"
    }],
  ])
}

resource "aws_iam_role_policy" "node" {
  name = "meridian"
  role = aws_iam_role.node.id

  policy = jsonencode({
    Version = "2012-10-17"
    Statement = concat(local.optional_statements, [
      {
        Sid      = "ListBlobs"
        Effect   = "Allow"
        Action   = ["s3:ListBucket", "s3:ListBucketMultipartUploads", "s3:GetBucketVersioning"]
        Resource = aws_s3_bucket.this.arn
      },
      {
        Sid      = "StoreBlobs"
        Effect   = "Allow"
        Action   = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
        Resource = "${aws_s3_bucket.this.arn}/${local.blob_prefix}*"
      },
      {
        Sid      = "ReadConfiguration"
        Effect   = "Allow"
        Action   = ["ssm:GetParameter"]
        Resource = "arn:${local.partition}:ssm:${var.aws_region}:${local.account_id}:parameter/${var.cluster_name}/nodes/*"
      },
      {
        Sid      = "ReadSecrets"
        Effect   = "Allow"
        Action   = ["secretsmanager:GetSecretValue"]
        Resource = "arn:${local.partition}:secretsmanager:${var.aws_region}:${local.account_id}:secret:${var.cluster_name}/*"
      },
      {
        Sid      = "UseKey"
        Effect   = "Allow"
        Action   = ["kms:Decrypt", "kms:GenerateDataKey"]
        Resource = aws_kms_key.this.arn
        Condition = {
          StringEquals = { "kms:ViaService" = [for name in ["s3", "secretsmanager"] : "${name}.${var.aws_region}.amazonaws.com"] }
        }
      },
      {
        # AWS's managed policy for Session Manager would also allow reading every parameter of the account.
        Sid    = "SessionManager"
        Effect = "Allow"
        Action = [
          "ssm:UpdateInstanceInformation",
          "ssmmessages:CreateControlChannel",
          "ssmmessages:CreateDataChannel",
          "ssmmessages:OpenControlChannel",
          "ssmmessages:OpenDataChannel",
        ]
        Resource = "*"
      },
    ])
  })
}

resource "aws_iam_role_policy_attachment" "additional" {
  for_each = var.iam_policy_arns

  role       = aws_iam_role.node.name
  policy_arn = each.value
}

resource "aws_iam_instance_profile" "node" {
  name_prefix = "${local.name}-"
  role        = aws_iam_role_policy.node.role
  tags        = local.tags
}
