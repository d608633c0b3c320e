//! Writes waiting queries to the [journal](crate::dns::journal), and answers those of the previous
//! process.

use std::time::Duration;

use dataplane::ids::MacAddr;
use netdev::netns::Identity;

use super::{PendingRequest, Recipient, Server};
use crate::dns::gateway_channel::{GatewayClient, GatewayMessage, ReturnPath};
use crate::dns::journal::{QueriedServer, Record};

impl Server {
    /// Records a query until all its clones are dropped. A TCP connection ends with the process, so
    /// its queries are not recorded.
    pub(super) fn record_waiting(&self, query: &PendingRequest) {
        query.journal_slot.get_or_init(|| self.journal.write(&self.to_record(query)?));
    }

    /// Call it when this process has its networks and listeners, and no other one answers queries.
    pub(super) fn recover_queries(&mut self, now: Duration) {
        for record in self.journal.take_over() {
            if self.replay(record, now).is_none() {
                self.counters.lost.add(1);
            }
        }
    }

    fn to_record(&self, query: &PendingRequest) -> Option<Record> {
        let (client, server) = match query.recipient {
            Recipient::Gateway(GatewayClient { host, client, route, .. }) => {
                let ReturnPath::Datagram { mac, own, room } = route else { return None };
                let server = QueriedServer::Gateway {
                    network: self.zones.network_of(self.zones.segment(host)?)?.spec.name.clone(),
                    address: own,
                    client_mac: mac.0,
                    max_response_len: room,
                };
                (client, server)
            }
            Recipient::Datagram(listener, client) => {
                let Identity { device, inode } = self.listeners.find(listener)?.netns;
                (client, QueriedServer::Loopback { device, inode })
            }
            Recipient::Connection(_) => return None,
        };
        Some(Record::new(query.request.encode()?, client, server))
    }

    /// `None` if the query's network or container no longer exists.
    fn replay(
        &mut self,
        Record { query, client, server, .. }: Record,
        now: Duration,
    ) -> Option<()> {
        match server {
            QueriedServer::Gateway { network, address, client_mac, max_response_len } => {
                let mac = MacAddr(client_mac);
                let visitor = GatewayClient {
                    host: self.zones.model().networks.get(&network)?.host,
                    network: GatewayClient::BEFORE_START,
                    client,
                    route: ReturnPath::Datagram { mac, own: address, room: max_response_len },
                };
                self.queue_gateway_query(GatewayMessage { visitor, message: query });
            }
            QueriedServer::Loopback { device, inode } => {
                let listener = self.listeners.number_of(Identity { device, inode })?;
                self.handle_datagram(listener, &query, client, now);
            }
        }
        Some(())
    }
}
