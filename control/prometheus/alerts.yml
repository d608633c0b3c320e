# Prometheus alert rules for heddle. Scrape every host in one job named `heddle`, at least once a minute.

groups:
  - name: heddle
    rules:
      - alert: HeddleDown
        expr: up{job="heddle"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: heddle on {{ $labels.instance }} does not answer. Run `systemctl status heddle` there.

      - alert: HeddleClusterHostDead
        expr: sum without (role, state) (heddle_cluster_hosts{state="dead"}) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} reports dead cluster members. `heddle cluster status` names them."

      - alert: HeddlePeerUnreachable
        expr: heddle_peer_routed == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no route or next hop to {{ $labels.peer }}. Run `heddle show peers`."

      # A static peer with negotiated keys answers keepalives. Another peer may have nothing to send,
      # so it must also miss the path MTU probes. The last line leaves out clusters.
      - alert: HeddlePeerSilent
        expr: |
          rate(heddle_peer_received_packets_total[5m]) == 0
          and rate(heddle_peer_transmitted_packets_total[5m]) > 0
          and (heddle_key_agreement_failing or heddle_peer_answers_probes == 0)
          unless ignoring (peer) heddle_cluster_leads
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} sends to {{ $labels.peer }}, and receives nothing. Run `heddle doctor` on both."

      - alert: HeddleVipNotHeld
        expr: max by (network, vip) (heddle_service_vip_held) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No host holds {{ $labels.vip }} in {{ $labels.network }}. Run `heddle status` on its hosts.

      # Several services of a host can share a VIP, and count as one holder. A VIP with `route_table`
      # may have several holders.
      - alert: HeddleVipHeldTwice
        expr: |
          sum by (network, vip) (max without (service) (heddle_service_vip_held)) > 1
          unless on (network, vip) heddle_service_vip_routed == 1
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Several hosts hold {{ $labels.vip }} in {{ $labels.network }}. Check the LAN between them.

      - alert: HeddleNoHealthyBackend
        expr: max without (backend) (heddle_service_backend_serves) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: No backend of {{ $labels.service }} serves on {{ $labels.instance }}. Run `heddle show services`.

      # A service with an empty list of backends has no series for the rule above.
      - alert: HeddleConnectionsWithoutBackend
        expr: rate(heddle_connections_without_backend_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses connections to a service without backends. Run `heddle show services`."

      # New connections evict the entries of closed ones.
      - alert: HeddleConntrackNearlyFull
        expr: sum without (protocol, state) (heddle_connections{state!="closing"}) / heddle_connections_limit > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The conntrack table of {{ $labels.instance }} is over 90 % full. Raise `host.memory`, or look for a flood.

      - alert: HeddleConntrackFull
        expr: sum without (port, network, reason) (rate(heddle_port_dropped_packets_total{reason="connections_full"}[5m])) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} drops new connections for lack of conntrack entries. Raise `host.memory`, or look for a flood."

      - alert: HeddleAclTableNearlyFull
        expr: sum without (protocol, state) (heddle_acl_flows{state!="closing"}) / heddle_acl_flows_limit > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The table of ACL flows of {{ $labels.instance }} is over 90 % full. Raise `host.memory`, or look for a flood.

      - alert: HeddleMacTableFull
        expr: sum without (outcome) (rate(heddle_address_learning_total{outcome=~"full|evicted"}[5m])) > 0
        labels: { severity: warning }
        annotations:
          summary: The MAC table of {{ $labels.instance }} is full. Raise `host.memory`, or look for a flood.

      # Over 5 % of what a port receives, and over one packet a second. A healthy host has the reasons
      # that are left out: those of rules and limits, of path MTU discovery, of frames without a
      # receiver, and of a parent's unrelated traffic.
      - alert: HeddlePortDrops
        expr: |
          sum without (reason) (rate(heddle_port_dropped_packets_total{
            reason!~"denied|isolated|no_route|rogue_dhcp|rogue_router|storm|punt_limit|client_limit|over_limit",
            reason!~"mtu_exceeded|hairpin|reserved_group|unknown_neighbor|not_tunneled|awaiting_records",
            reason!~"vip_standby|shared_probe|stale_egress|no_receiver|no_backend|no_queue|port_failed|port_full",
            reason!~"unknown_vlan|untagged|malformed|group_source|lan_not_routed"
          }[5m])) > 1 > 0.05 * rate(heddle_port_received_packets_total[5m])
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Port {{ $labels.port }} of {{ $labels.instance }} drops over 5 % of its packets. Run `heddle show drops`.

      - alert: HeddleRulesNotEnforced
        expr: heddle_unenforced_rules > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Access rules of {{ $labels.container }} on {{ $labels.instance }} are not in force. Run `heddle status`.

      # The current keys stay valid for a second lifetime, by default 12 hours.
      - alert: HeddleKeyExchangeFailing
        expr: heddle_key_agreement_failing == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot agree on new keys with {{ $labels.peer }}. Run `heddle show keys`."

      # Keys expire at twice their rekeying time, so these are overdue by half of that time.
      - alert: HeddleKeysExpiring
        expr: heddle_key_age_seconds > 3 * heddle_key_remaining_seconds
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The keys of {{ $labels.instance }} for {{ $labels.peer }} were not replaced, and will expire. Run `heddle show keys`.
