# `promtool test rules` for alerts.yml. Each test has series that must fire and series that must not.

rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: a daemon is down, and not only for a restart
    interval: 1m
    input_series:
      - { series: 'up{instance="a",job="heddle"}', values: 1 0x5 }
      - { series: 'up{instance="b",job="heddle"}', values: 1 1 1 0 1 1 }
      - { series: 'up{instance="c",job="node"}', values: 0x5 }
    alert_rule_test:
      - { alertname: HeddleDown, eval_time: 2m, exp_alerts: [] }
      - alertname: HeddleDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, job: heddle }
            exp_annotations:
              summary: heddle on a does not answer. Run `systemctl status heddle` there.

  - name: a member is dead, and not only suspect
    interval: 1m
    input_series:
      - { series: 'heddle_cluster_hosts{instance="a",role="worker",state="dead"}', values: _ 1x5 }
      - { series: 'heddle_cluster_hosts{instance="a",role="manager",state="alive"}', values: 3x5 }
      - { series: 'heddle_cluster_hosts{instance="b",role="worker",state="suspect"}', values: 1x5 }
    alert_rule_test:
      - { alertname: HeddleClusterHostDead, eval_time: 2m, exp_alerts: [] }
      - alertname: HeddleClusterHostDead
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: a reports dead cluster members. `heddle cluster status` names them.

  - name: a peer has no route
    interval: 1m
    input_series:
      - { series: 'heddle_peer_routed{instance="a",peer="north"}', values: 1 0x9 }
      - { series: 'heddle_peer_routed{instance="a",peer="south"}', values: 1x9 }
    alert_rule_test:
      - { alertname: HeddlePeerUnreachable, eval_time: 5m, exp_alerts: [] }
      - alertname: HeddlePeerUnreachable
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, peer: north }
            exp_annotations:
              summary: a has no route or next hop to north. Run `heddle show peers`.

  - name: a static peer stops answering
    interval: 1m
    input_series:
      - { series: 'heddle_peer_received_packets_total{instance="a",peer="north"}', values: 0+9x3 27x12 }
      - { series: 'heddle_peer_transmitted_packets_total{instance="a",peer="north"}', values: 0+9x15 }
      - { series: 'heddle_key_agreement_failing{instance="a",peer="north"}', values: 0x15 }
      - { series: 'heddle_peer_received_packets_total{instance="a",peer="busy"}', values: 0+9x15 }
      - { series: 'heddle_peer_transmitted_packets_total{instance="a",peer="busy"}', values: 0+9x15 }
      - { series: 'heddle_key_agreement_failing{instance="a",peer="busy"}', values: 0x15 }
      - { series: 'heddle_peer_received_packets_total{instance="a",peer="idle"}', values: 9x15 }
      - { series: 'heddle_peer_transmitted_packets_total{instance="a",peer="idle"}', values: 9x15 }
      - { series: 'heddle_key_agreement_failing{instance="a",peer="idle"}', values: 0x15 }
      - { series: 'heddle_peer_received_packets_total{instance="a",peer="clear"}', values: 9x15 }
      - { series: 'heddle_peer_transmitted_packets_total{instance="a",peer="clear"}', values: 0+9x15 }
      - { series: 'heddle_peer_answers_probes{instance="a",peer="clear"}', values: 1x15 }
      - { series: 'heddle_peer_received_packets_total{instance="a",peer="south"}', values: 9x15 }
      - { series: 'heddle_peer_transmitted_packets_total{instance="a",peer="south"}', values: 0+9x15 }
      - { series: 'heddle_peer_answers_probes{instance="a",peer="south"}', values: 1x7 0x7 }
      - { series: 'heddle_peer_received_packets_total{instance="a",peer="no-icmp"}', values: 0+9x15 }
      - { series: 'heddle_peer_transmitted_packets_total{instance="a",peer="no-icmp"}', values: 0+9x15 }
      - { series: 'heddle_peer_answers_probes{instance="a",peer="no-icmp"}', values: 0x15 }
      - { series: 'heddle_peer_received_packets_total{instance="b",peer="member"}', values: 9x15 }
      - { series: 'heddle_peer_transmitted_packets_total{instance="b",peer="member"}', values: 0+9x15 }
      - { series: 'heddle_key_agreement_failing{instance="b",peer="member"}', values: 0x15 }
      - { series: 'heddle_cluster_leads{instance="b"}', values: 0x15 }
    alert_rule_test:
      - { alertname: HeddlePeerSilent, eval_time: 7m, exp_alerts: [] }
      - alertname: HeddlePeerSilent
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, peer: north }
            exp_annotations:
              summary: a sends to north, and receives nothing. Run `heddle doctor` on both.
          - exp_labels: { severity: critical, instance: a, peer: south }
            exp_annotations:
              summary: a sends to south, and receives nothing. Run `heddle doctor` on both.

  - name: the holder of a VIP is lost, and the standby does not take over
    interval: 1m
    input_series:
      - { series: 'heddle_service_vip_held{instance="a",network="lan",service="web",vip="192.0.2.100"}', values: 1 stale }
      - { series: 'heddle_service_vip_held{instance="b",network="lan",service="web",vip="192.0.2.100"}', values: 0x5 }
      - { series: 'heddle_service_vip_held{instance="a",network="lan",service="web",vip="192.0.2.101"}', values: 1 stale }
      - { series: 'heddle_service_vip_held{instance="b",network="lan",service="web",vip="192.0.2.101"}', values: 0 0 1x3 }
    alert_rule_test:
      - { alertname: HeddleVipNotHeld, eval_time: 2m, exp_alerts: [] }
      - alertname: HeddleVipNotHeld
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, network: lan, vip: 192.0.2.100 }
            exp_annotations:
              summary: No host holds 192.0.2.100 in lan. Run `heddle status` on its hosts.

  - name: two hosts hold a VIP, unlike two services of one host or two hosts behind a router
    interval: 1m
    input_series:
      - { series: 'heddle_service_vip_held{instance="a",network="lan",service="web",vip="192.0.2.100"}', values: 1x5 }
      - { series: 'heddle_service_vip_held{instance="b",network="lan",service="web",vip="192.0.2.100"}', values: 0 1x5 }
      - { series: 'heddle_service_vip_held{instance="a",network="lan",service="web",vip="192.0.2.101"}', values: 1x5 }
      - { series: 'heddle_service_vip_held{instance="a",network="lan",service="secure",vip="192.0.2.101"}', values: 1x5 }
      - { series: 'heddle_service_vip_held{instance="b",network="lan",service="web",vip="192.0.2.101"}', values: 0x5 }
      - { series: 'heddle_service_vip_routed{instance="a",network="lan",service="web",vip="192.0.2.100"}', values: 0x5 }
      - { series: 'heddle_service_vip_held{instance="a",network="lan",service="rack",vip="198.51.100.1"}', values: 1x5 }
      - { series: 'heddle_service_vip_held{instance="b",network="lan",service="rack",vip="198.51.100.1"}', values: 1x5 }
      - { series: 'heddle_service_vip_routed{instance="a",network="lan",service="rack",vip="198.51.100.1"}', values: 1x5 }
    alert_rule_test:
      - { alertname: HeddleVipHeldTwice, eval_time: 2m, exp_alerts: [] }
      - alertname: HeddleVipHeldTwice
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, network: lan, vip: 192.0.2.100 }
            exp_annotations:
              summary: Several hosts hold 192.0.2.100 in lan. Check the LAN between them.

  - name: the last backend of a service fails
    interval: 1m
    input_series:
      - { series: 'heddle_service_backend_serves{instance="a",network="lan",service="web",backend="web-1"}', values: 0x5 }
      - { series: 'heddle_service_backend_serves{instance="a",network="lan",service="web",backend="web-2"}', values: 1 0x5 }
      - { series: 'heddle_service_backend_serves{instance="a",network="lan",service="db",backend="db-1"}', values: 0x5 }
      - { series: 'heddle_service_backend_serves{instance="a",network="lan",service="db",backend="db-2"}', values: 1x5 }
    alert_rule_test:
      - { alertname: HeddleNoHealthyBackend, eval_time: 2m, exp_alerts: [] }
      - alertname: HeddleNoHealthyBackend
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, network: lan, service: web }
            exp_annotations:
              summary: No backend of web serves on a. Run `heddle show services`.

  - name: connections keep finding no backend, and not only during a deployment
    interval: 1m
    input_series:
      - { series: 'heddle_connections_without_backend_total{instance="a"}', values: 0+9x15 }
      - { series: 'heddle_connections_without_backend_total{instance="b"}', values: 0x8 67x7 }
    alert_rule_test:
      - { alertname: HeddleConnectionsWithoutBackend, eval_time: 10m, exp_alerts: [] }
      - alertname: HeddleConnectionsWithoutBackend
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: a refuses connections to a service without backends. Run `heddle show services`.

  - name: open connections fill conntrack
    interval: 1m
    input_series:
      - { series: 'heddle_connections{instance="a",protocol="tcp",state="open"}', values: 100 600x9 }
      - { series: 'heddle_connections{instance="a",protocol="udp",state="open"}', values: 350x9 }
      - { series: 'heddle_connections_limit{instance="a"}', values: 1000x9 }
      - { series: 'heddle_connections{instance="b",protocol="tcp",state="open"}', values: 100x9 }
      - { series: 'heddle_connections{instance="b",protocol="tcp",state="closing"}', values: 890x9 }
      - { series: 'heddle_connections_limit{instance="b"}', values: 1000x9 }
    alert_rule_test:
      - { alertname: HeddleConntrackNearlyFull, eval_time: 5m, exp_alerts: [] }
      - alertname: HeddleConntrackNearlyFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The conntrack table of a is over 90 % full. Raise `host.memory`, or look for a flood.

  - name: open flows fill the ACL table
    interval: 1m
    input_series:
      - { series: 'heddle_acl_flows{instance="a",protocol="tcp",state="open"}', values: 100 950x9 }
      - { series: 'heddle_acl_flows_limit{instance="a"}', values: 1000x9 }
      - { series: 'heddle_acl_flows{instance="b",protocol="tcp",state="closing"}', values: 950x9 }
      - { series: 'heddle_acl_flows_limit{instance="b"}', values: 1000x9 }
    alert_rule_test:
      - { alertname: HeddleAclTableNearlyFull, eval_time: 5m, exp_alerts: [] }
      - alertname: HeddleAclTableNearlyFull
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The table of ACL flows of a is over 90 % full. Raise `host.memory`, or look for a flood.

  - name: conntrack refuses connections now, and not only earlier
    interval: 1m
    input_series:
      - { series: 'heddle_port_dropped_packets_total{instance="a",port="eth0",network="lan",reason="connections_full"}', values: 1x3 67 }
      - { series: 'heddle_port_dropped_packets_total{instance="b",port="eth0",network="lan",reason="connections_full"}', values: 67x5 }
      - { series: 'heddle_port_dropped_packets_total{instance="b",port="eth0",network="lan",reason="denied"}', values: 0+9x5 }
    alert_rule_test:
      - { alertname: HeddleConntrackFull, eval_time: 3m, exp_alerts: [] }
      - alertname: HeddleConntrackFull
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a }
            exp_annotations:
              summary: a drops new connections for lack of conntrack entries. Raise `host.memory`, or look for a flood.

  - name: the MAC table refuses addresses
    interval: 1m
    input_series:
      - { series: 'heddle_address_learning_total{instance="a",outcome="full"}', values: 0x3 67 }
      - { series: 'heddle_address_learning_total{instance="b",outcome="full"}', values: 0x5 }
      - { series: 'heddle_address_learning_total{instance="b",outcome="learned"}', values: 0+9x5 }
    alert_rule_test:
      - { alertname: HeddleMacTableFull, eval_time: 3m, exp_alerts: [] }
      - alertname: HeddleMacTableFull
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a }
            exp_annotations:
              summary: The MAC table of a is full. Raise `host.memory`, or look for a flood.

  - name: a port drops a large share of its packets for a fault
    interval: 1m
    input_series:
      - { series: 'heddle_port_dropped_packets_total{instance="a",port="left",network="lan",reason="spoofed_mac"}', values: 0+600x20 }
      - { series: 'heddle_port_received_packets_total{instance="a",port="left",network="lan"}', values: 0+6000x20 }
      - { series: 'heddle_port_dropped_packets_total{instance="a",port="small-share",network="lan",reason="spoofed_mac"}', values: 0+600x20 }
      - { series: 'heddle_port_received_packets_total{instance="a",port="small-share",network="lan"}', values: 0+60000x20 }
      - { series: 'heddle_port_dropped_packets_total{instance="a",port="few",network="lan",reason="spoofed_mac"}', values: 0+6x20 }
      - { series: 'heddle_port_received_packets_total{instance="a",port="few",network="lan"}', values: 0+6x20 }
      - { series: 'heddle_port_dropped_packets_total{instance="a",port="with-rules",network="lan",reason="denied"}', values: 0+600x20 }
      - { series: 'heddle_port_received_packets_total{instance="a",port="with-rules",network="lan"}', values: 0+600x20 }
      - { series: 'heddle_port_dropped_packets_total{instance="a",port="parent",network="lan",reason="unknown_vlan"}', values: 0+600x20 }
      - { series: 'heddle_port_received_packets_total{instance="a",port="parent",network="lan"}', values: 0+600x20 }
    alert_rule_test:
      - { alertname: HeddlePortDrops, eval_time: 10m, exp_alerts: [] }
      - alertname: HeddlePortDrops
        eval_time: 17m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, network: lan, port: left }
            exp_annotations:
              summary: Port left of a drops over 5 % of its packets. Run `heddle show drops`.

  - name: a container's rules stay unenforced
    interval: 1m
    input_series:
      - { series: 'heddle_unenforced_rules{instance="a",container="db"}', values: _ 1x5 }
      - { series: 'heddle_unenforced_rules{instance="a",container="api"}', values: 1 1 stale }
    alert_rule_test:
      - { alertname: HeddleRulesNotEnforced, eval_time: 2m, exp_alerts: [] }
      - alertname: HeddleRulesNotEnforced
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, container: db }
            exp_annotations:
              summary: Access rules of db on a are not in force. Run `heddle status`.

  - name: a key exchange keeps failing
    interval: 1m
    input_series:
      - { series: 'heddle_key_agreement_failing{instance="a",peer="north"}', values: 0 1x15 }
      - { series: 'heddle_key_agreement_failing{instance="a",peer="south"}', values: 1x5 0x9 }
    alert_rule_test:
      - { alertname: HeddleKeyExchangeFailing, eval_time: 10m, exp_alerts: [] }
      - alertname: HeddleKeyExchangeFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, peer: north }
            exp_annotations:
              summary: a cannot agree on new keys with north. Run `heddle show keys`.

  - name: keys are 18 hours old, with a rekeying time of 12
    interval: 1m
    input_series:
      - { series: 'heddle_key_age_seconds{instance="a",peer="north"}', values: 64800+60x5 }
      - { series: 'heddle_key_remaining_seconds{instance="a",peer="north"}', values: 21600-60x5 }
      - { series: 'heddle_key_age_seconds{instance="a",peer="south"}', values: 43200+60x5 }
      - { series: 'heddle_key_remaining_seconds{instance="a",peer="south"}', values: 43200-60x5 }
    alert_rule_test:
      - { alertname: HeddleKeysExpiring, eval_time: 2m, exp_alerts: [] }
      - alertname: HeddleKeysExpiring
        eval_time: 3m
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, peer: north }
            exp_annotations:
              summary: The keys of a for north were not replaced, and will expire. Run `heddle show keys`.
