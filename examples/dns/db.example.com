; SPDX-License-Identifier: Apache-2.0
$TTL 1h
@    SOA  ns hostmaster 1 1h 15m 1w 5m
@    NS   ns
ns   A    192.0.2.100
www  A    203.0.113.80
