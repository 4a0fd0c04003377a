# Every pair of regions has a VPC peering connection, which carries Raft and the layers over AWS's private network.

locals {
  region_names = sort(keys(var.regions))

  # In each pair, the region whose name sorts first requests the connection.
  pairs = merge([
    for index, requester in local.region_names : {
      for accepter in slice(local.region_names, index + 1, length(local.region_names)) :
      "${requester}/${accepter}" => { requester = requester, accepter = accepter } if var.create_peering
    }
  ]...)

  routes = merge(flatten([
    for key, pair in local.pairs : [
      for from, to in { (pair.requester) = pair.accepter, (pair.accepter) = pair.requester } : {
        for index in range(try(length(var.regions[from].vpc.route_table_ids), 1)) :
        "${from}/${to}/${index}" => { pair = key, from = from, to = to, index = index }
      }
    ]
  ])...)
}

resource "aws_vpc_peering_connection" "this" {
  for_each = local.pairs
  region   = var.regions[each.value.requester].aws_region

  vpc_id      = module.region[each.value.requester].vpc_id
  peer_vpc_id = module.region[each.value.accepter].vpc_id
  peer_region = var.regions[each.value.accepter].aws_region
  tags        = merge(local.tags, { Name = "${var.name} ${each.key}" })
}

resource "aws_vpc_peering_connection_accepter" "this" {
  for_each = local.pairs
  region   = var.regions[each.value.accepter].aws_region

  vpc_peering_connection_id = aws_vpc_peering_connection.this[each.key].id
  auto_accept               = true
  tags                      = merge(local.tags, { Name = "${var.name} ${each.key}" })
}

resource "aws_route" "peer" {
  for_each = local.routes
  region   = var.regions[each.value.from].aws_region

  route_table_id            = module.region[each.value.from].route_table_ids[each.value.index]
  destination_cidr_block    = var.regions[each.value.to].cidr
  vpc_peering_connection_id = aws_vpc_peering_connection_accepter.this[each.value.pair].id
}
