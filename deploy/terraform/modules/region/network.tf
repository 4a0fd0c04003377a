################################################################################
# A new VPC, with private subnets for the nodes and public ones for the load balancer
################################################################################

data "aws_availability_zones" "this" {
  #checkov:skip=CKV_AWS_394:The subnets ignore later changes to the list of zones.
  count  = var.vpc == null && var.availability_zones == null ? 1 : 0
  region = var.aws_region

  exclude_zone_ids = ["use1-az3"] # It has no current instance types.

  filter {
    name   = "zone-type"
    values = ["availability-zone"]
  }
}

data "aws_subnet" "existing" {
  count  = local.creates_vpc ? 0 : length(var.vpc.node_subnet_ids)
  region = var.aws_region

  id = var.vpc.node_subnet_ids[count.index]
}

data "aws_subnet" "load_balancer" {
  count  = local.creates_vpc ? 0 : length(var.vpc.load_balancer_subnet_ids)
  region = var.aws_region

  id = var.vpc.load_balancer_subnet_ids[count.index]
}

locals {
  creates_vpc = var.vpc == null
  new_zones = (
    !local.creates_vpc ? [] :
    var.availability_zones != null ? var.availability_zones : slice(sort(data.aws_availability_zones.this[0].names), 0, 2)
  )
  node_zones = local.creates_vpc ? aws_subnet.private[*].availability_zone : data.aws_subnet.existing[*].availability_zone

  load_balancer_cidrs = (
    !local.creates_vpc ? data.aws_subnet.load_balancer[*].cidr_block :
    var.internal ? aws_subnet.private[*].cidr_block : aws_subnet.public[*].cidr_block
  )

  vpc = !local.creates_vpc ? var.vpc : {
    id                       = aws_vpc.this[0].id
    node_subnet_ids          = aws_subnet.private[*].id
    load_balancer_subnet_ids = var.internal ? aws_subnet.private[*].id : aws_subnet.public[*].id
    route_table_ids          = aws_route_table.private[*].id
  }
}

resource "aws_vpc" "this" {
  #checkov:skip=CKV2_AWS_11:Flow logs belong in the organization's own log archive. The VPC's id is an output.
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  cidr_block           = var.cidr
  enable_dns_hostnames = true
  tags                 = local.tags
}

# Without rules, the default security group allows nothing.
resource "aws_default_security_group" "this" {
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  vpc_id = aws_vpc.this[0].id
  tags   = local.tags
}

resource "aws_subnet" "private" {
  count  = length(local.new_zones)
  region = var.aws_region

  vpc_id            = aws_vpc.this[0].id
  availability_zone = local.new_zones[count.index]
  cidr_block        = cidrsubnet(var.cidr, 3, count.index)
  tags              = merge(local.tags, { Name = "${local.name}-private" })

  lifecycle {
    ignore_changes = [availability_zone]
  }
}

resource "aws_subnet" "public" {
  count  = length(local.new_zones)
  region = var.aws_region

  vpc_id            = aws_vpc.this[0].id
  availability_zone = local.new_zones[count.index]
  cidr_block        = cidrsubnet(var.cidr, 3, 4 + count.index)
  tags              = merge(local.tags, { Name = "${local.name}-public" })

  lifecycle {
    ignore_changes = [availability_zone]
  }
}

resource "aws_internet_gateway" "this" {
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  vpc_id = aws_vpc.this[0].id
  tags   = local.tags
}

resource "aws_eip" "nat" {
  #checkov:skip=CKV2_AWS_19:The address belongs to the NAT gateway.
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  domain = "vpc"
  tags   = local.tags
}

# One gateway is enough, because neither clients, nor other members, nor S3 are reached through it.
resource "aws_nat_gateway" "this" {
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  allocation_id = aws_eip.nat[0].id
  subnet_id     = aws_subnet.public[0].id
  tags          = local.tags

  depends_on = [aws_internet_gateway.this]
}

resource "aws_route_table" "public" {
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  vpc_id = aws_vpc.this[0].id
  tags   = merge(local.tags, { Name = "${local.name}-public" })
}

resource "aws_route_table" "private" {
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  vpc_id = aws_vpc.this[0].id
  tags   = merge(local.tags, { Name = "${local.name}-private" })
}

resource "aws_route" "internet" {
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  route_table_id         = aws_route_table.public[0].id
  destination_cidr_block = "0.0.0.0/0"
  gateway_id             = aws_internet_gateway.this[0].id
}

resource "aws_route" "nat" {
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  route_table_id         = aws_route_table.private[0].id
  destination_cidr_block = "0.0.0.0/0"
  nat_gateway_id         = aws_nat_gateway.this[0].id
}

resource "aws_route_table_association" "public" {
  count  = length(local.new_zones)
  region = var.aws_region

  subnet_id      = aws_subnet.public[count.index].id
  route_table_id = aws_route_table.public[0].id
}

resource "aws_route_table_association" "private" {
  count  = length(local.new_zones)
  region = var.aws_region

  subnet_id      = aws_subnet.private[count.index].id
  route_table_id = aws_route_table.private[0].id
}

resource "aws_vpc_endpoint" "s3" {
  count  = local.creates_vpc ? 1 : 0
  region = var.aws_region

  vpc_id          = aws_vpc.this[0].id
  service_name    = "com.amazonaws.${var.aws_region}.s3"
  route_table_ids = aws_route_table.private[*].id
  tags            = local.tags
}

################################################################################
# The security group of the nodes
################################################################################

locals {
  member_rules = merge([
    for name, cidr in var.member_cidrs : {
      "Raft, ${name}"     = { cidr = cidr, port = 5200 }
      "Peer API, ${name}" = { cidr = cidr, port = 5300 }
      "Drills, ${name}"   = { cidr = cidr, port = 5000 }
    }
  ]...)
  monitoring_rules = { for cidr in toset(var.monitoring_cidrs) : "Metrics, ${cidr}" => { cidr = cidr, port = 5100 } }
  # Port 443 is open already, and AWS rejects a duplicate rule.
  etcd_rules = var.etcd == null ? {} : {
    for cidr in toset(var.etcd.cidrs) : "etcd, ${cidr}" => { cidr = cidr, port = var.etcd.port } if var.etcd.port != 443
  }
  proxy_port = try(tonumber(regex("[0-9]+$", var.outbound.proxy)), 443)
  proxy_rules = {
    for cidr in toset(var.outbound.proxy_cidrs) : "Proxy, ${cidr}" => { cidr = cidr, port = local.proxy_port } if local.proxy_port != 443
  }
}

resource "aws_security_group" "node" {
  region = var.aws_region

  name_prefix = "${local.name}-node-"
  description = "Meridian nodes"
  vpc_id      = local.vpc.id
  tags        = local.tags
}

resource "aws_vpc_security_group_ingress_rule" "node" {
  for_each = merge(local.member_rules, local.monitoring_rules)
  region   = var.aws_region

  security_group_id = aws_security_group.node.id
  description       = each.key
  cidr_ipv4         = each.value.cidr
  ip_protocol       = "tcp"
  from_port         = each.value.port
  to_port           = each.value.port
}

resource "aws_vpc_security_group_egress_rule" "node" {
  for_each = merge(local.member_rules, local.etcd_rules, local.proxy_rules, { "AWS APIs and identity providers" = { cidr = "0.0.0.0/0", port = 443 } })
  region   = var.aws_region

  security_group_id = aws_security_group.node.id
  description       = each.key
  cidr_ipv4         = each.value.cidr
  ip_protocol       = "tcp"
  from_port         = each.value.port
  to_port           = each.value.port
}
