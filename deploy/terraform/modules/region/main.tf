data "aws_caller_identity" "this" {}

data "aws_partition" "this" {}

data "aws_ssm_parameter" "ami" {
  count  = var.ami_id == null ? 1 : 0
  region = var.aws_region

  name = "/aws/service/ami-amazon-linux-latest/al2023-ami-kernel-default-x86_64"
}

locals {
  name       = "${var.cluster_name}-${var.name}"
  tags       = merge(var.tags, { Name = local.name, "meridian:region" = var.name })
  account_id = data.aws_caller_identity.this.account_id
  partition  = data.aws_partition.this.partition

  nodes = {
    for index in range(var.nodes) : "${var.name}-${index + 1}" => {
      subnet           = index % length(local.vpc.node_subnet_ids)
      config_parameter = "/${var.cluster_name}/nodes/${var.name}-${index + 1}"
    }
  }
}

################################################################################
# Nodes. The address and the data volume of a node outlive its instance.
################################################################################

resource "aws_network_interface" "node" {
  for_each = local.nodes
  region   = var.aws_region

  subnet_id       = local.vpc.node_subnet_ids[each.value.subnet]
  security_groups = [aws_security_group.node.id]
  tags            = merge(local.tags, { Name = "${var.cluster_name}-${each.key}" })

  lifecycle {
    ignore_changes = [subnet_id]
  }
}

resource "aws_ebs_volume" "data" {
  #checkov:skip=CKV2_AWS_9:A member must never start from a volume snapshot. Use `meridian backup` instead.
  for_each = local.nodes
  region   = var.aws_region

  availability_zone = local.node_zones[each.value.subnet]
  type              = "gp3"
  size              = var.volume_size_gib
  encrypted         = true
  kms_key_id        = aws_kms_key.this.arn
  tags              = merge(local.tags, { Name = "${var.cluster_name}-${each.key}" })

  # A changed list of subnets, or one that is unknown during a plan, must not replace all volumes at once.
  lifecycle {
    ignore_changes = [availability_zone]
  }
}

resource "aws_instance" "node" {
  #checkov:skip=CKV_AWS_126:The nodes export Prometheus metrics, so detailed CloudWatch monitoring is not needed.
  for_each = local.nodes
  region   = var.aws_region

  ami                  = var.ami_id != null ? var.ami_id : data.aws_ssm_parameter.ami[0].insecure_value
  instance_type        = var.instance_type
  iam_instance_profile = aws_iam_instance_profile.node.name
  ebs_optimized        = true
  tags                 = merge(local.tags, { Name = "${var.cluster_name}-${each.key}" })

  user_data = templatefile("${path.module}/templates/user-data.sh.tftpl", {
    aws_region        = var.aws_region
    bundle_url        = local.bundle_url
    bundle_sha256     = var.bundle == null ? "" : var.bundle.sha256
    device            = "/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_${replace(aws_ebs_volume.data[each.key].id, "-", "")}"
    config_parameter  = each.value.config_parameter
    secret_prefix     = "${var.cluster_name}/"
    node_name         = each.key
    proxy             = var.outbound.proxy == null ? "" : var.outbound.proxy
    no_proxy          = join(",", var.outbound.no_proxy)
    ca_base64         = var.outbound.ca == null ? "" : base64gzip(var.outbound.ca)
    log_group         = join("", aws_cloudwatch_log_group.this[*].name)
    monitor_parameter = aws_ssm_parameter.monitor.name
    monitor_script    = trimspace(file("${path.module}/templates/monitor.py"))
  })

  primary_network_interface {
    network_interface_id = aws_network_interface.node[each.key].id
  }

  root_block_device {
    volume_type = "gp3"
    volume_size = 20
    encrypted   = true
    kms_key_id  = aws_kms_key.this.arn
  }

  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  lifecycle {
    # Applying these changes would stop all voters at once. They take effect when you replace an instance.
    ignore_changes = [ami, user_data, instance_type]
    # The user data names the volume, so a new volume needs a new instance.
    replace_triggered_by = [aws_ebs_volume.data[each.key].id]
  }

  # The Systems Manager agent backs off for a long time if it has no network at boot.
  depends_on = [
    aws_route.nat,
    aws_route.internet,
    aws_route_table_association.private,
    aws_route_table_association.public,
    aws_vpc_security_group_egress_rule.node,
  ]
}

resource "aws_volume_attachment" "data" {
  for_each = local.nodes
  region   = var.aws_region

  instance_id                    = aws_instance.node[each.key].id
  volume_id                      = aws_ebs_volume.data[each.key].id
  device_name                    = "/dev/sdf"
  stop_instance_before_detaching = true
}
