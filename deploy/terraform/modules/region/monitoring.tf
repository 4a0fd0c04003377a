# Each node runs templates/monitor.py once a minute, which reads this parameter. A change therefore needs no restart.
resource "aws_ssm_parameter" "monitor" {
  #checkov:skip=CKV2_AWS_34:The parameter contains no secrets, and a plan should show how it changes.
  #checkov:skip=CKV_AWS_337:The parameter contains no secrets, and a plan should show how it changes.
  region = var.aws_region

  name           = "/${var.cluster_name}/nodes/monitor"
  description    = "The metrics that Meridian's nodes publish, and their backup schedule"
  type           = "String"
  insecure_value = jsonencode({ cluster = var.cluster_name, has_alarms = var.alarms != null, backups = var.backups })
  tags           = local.tags
}

resource "aws_cloudwatch_log_group" "this" {
  #checkov:skip=CKV_AWS_158:CloudWatch encrypts the log with its own key, and the log contains no secrets.
  #checkov:skip=CKV_AWS_338:The retention is an input, because it depends on the organization's rules.
  count  = var.log_retention_days == null ? 0 : 1
  region = var.aws_region

  name              = "/meridian/${var.cluster_name}"
  retention_in_days = var.log_retention_days
  tags              = local.tags
}

resource "aws_sns_topic" "alarms" {
  #checkov:skip=CKV_AWS_26:The messages hold only the names of alarms, and CloudWatch cannot use the AWS managed key.
  count  = var.alarms == null ? 0 : 1
  region = var.aws_region

  name = "${local.name}-alarms"
  tags = local.tags
}

resource "aws_sns_topic_subscription" "email" {
  for_each = var.alarms == null ? toset([]) : var.alarms.emails
  region   = var.aws_region

  topic_arn = aws_sns_topic.alarms[0].arn
  protocol  = "email"
  endpoint  = each.key
}

locals {
  alarms = {
    node-down = {
      description = "A node has not served pulls for 15 minutes. Run `meridian status`."
      namespace   = "AWS/NetworkELB"
      metric      = "HealthyHostCount"
      dimensions  = { LoadBalancer = aws_lb.this.arn_suffix, TargetGroup = aws_lb_target_group.this.arn_suffix }
      minimum     = var.nodes
      statistic   = "Maximum"
      minutes     = 15
    }
    no-quorum = {
      description = "No node of the region reports a quorum, so pushes fail there. Run `meridian status`."
      namespace   = "Meridian"
      metric      = "HasQuorum"
      dimensions  = { Cluster = var.cluster_name }
      minimum     = 1
      statistic   = "Maximum"
      minutes     = 10
    }
    disk-full = {
      description = "A data volume has less than 15% free space. Increase volume_size_gib."
      namespace   = "Meridian"
      metric      = "DiskFreePercent"
      dimensions  = { Cluster = var.cluster_name }
      minimum     = 15
      statistic   = "Minimum"
      minutes     = 15
    }
  }
}

resource "aws_cloudwatch_metric_alarm" "this" {
  for_each = { for name, alarm in local.alarms : name => alarm if var.alarms != null && (var.serves_pulls || name != "node-down") }
  region   = var.aws_region

  alarm_name          = "${local.name}-${each.key}"
  alarm_description   = each.value.description
  namespace           = each.value.namespace
  metric_name         = each.value.metric
  dimensions          = each.value.dimensions
  statistic           = each.value.statistic
  comparison_operator = "LessThanThreshold"
  threshold           = each.value.minimum
  period              = 60
  evaluation_periods  = each.value.minutes
  treat_missing_data  = "breaching"
  alarm_actions       = aws_sns_topic.alarms[*].arn
  ok_actions          = aws_sns_topic.alarms[*].arn
  tags                = local.tags
}
