//! Sets a device's queueing discipline (qdisc) and its tc classifier.

use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};
use rustix::io::Errno;

use super::address::unless;
use super::{Error, Netlink, Subject};

/// The kernel's word for no queue at all.
pub const NO_QUEUE: &str = "noqueue";

/// The kernel's word for one queue, first in, first out, of the device's queue length.
pub const FIFO: &str = "pfifo";

impl Netlink {
    /// Takes away what queues in front of a device: packets go to its driver at once.
    ///
    /// By default a TAP of several queues has 256 queues in front of them, each with room for three
    /// times the device's queue length: 24 MB of the kernel's memory at a length of 4,096, for
    /// nothing, since a TAP's driver keeps packets or drops them and never refuses one.
    ///
    /// # Errors
    /// As [`Netlink::links`].
    pub fn remove_queue(&mut self, index: u32) -> Result<(), Error> {
        self.set_discipline("remove the qdisc of", index, NO_QUEUE)
    }

    /// Has packets wait in a queue in front of a device whose driver refuses them while it is busy,
    /// as hardware does. A veth, which by default has none, loses them otherwise.
    ///
    /// # Errors
    /// As [`Netlink::links`].
    pub fn add_queue(&mut self, index: u32) -> Result<(), Error> {
        self.set_discipline("set a FIFO qdisc on", index, FIFO)
    }

    /// Attaches a direct-action BPF classifier to a device's ingress or egress, or replaces the one
    /// that this method has attached. It stays until the device goes.
    ///
    /// # Errors
    /// As [`Netlink::links`]; `ENOENT` if the kernel lacks `clsact` or `cls_bpf`.
    pub fn set_classifier(
        &mut self,
        index: u32,
        is_ingress: bool,
        program: BorrowedFd<'_>,
        name: &str,
    ) -> Result<(), Error> {
        /// After filters that `tc` adds with its default priority, so that those see every packet.
        const PRIORITY: u32 = 0xc100;
        const ETH_P_ALL: u16 = 3;
        let unnamed = format!("device {index}");
        let subject = Subject { operation: "attach a tc program to", device: &unnamed };
        let message = |parent, handle, attributes| {
            let mut message = TcMessage::default();
            message.header.index = index.cast_signed();
            (message.header.parent, message.header.handle) = (parent, handle);
            message.attributes = attributes;
            message
        };
        let hook = |minor| TcHandle { major: TcHandle::CLSACT.major, minor };
        let qdisc =
            message(TcHandle::CLSACT, hook(0), vec![TcAttribute::Kind("clsact".to_owned())]);
        let qdisc = RouteNetlinkMessage::NewQueueDiscipline(qdisc);
        unless(Errno::EXIST, self.change(subject, qdisc, NLM_F_CREATE | NLM_F_EXCL))?;
        let options = [
            TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned()),
            TcFilterBpfOption::ProgName(name.to_owned()),
            TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
        ];
        let options = TcAttribute::Options(options.map(TcOption::Bpf).into());
        let parent = hook(if is_ingress { TcHandle::MIN_INGRESS } else { TcHandle::MIN_EGRESS });
        let mut filter =
            message(parent, 1.into(), vec![TcAttribute::Kind("bpf".to_owned()), options]);
        filter.header.info = PRIORITY << 16 | u32::from(ETH_P_ALL.to_be());
        self.change(
            subject,
            RouteNetlinkMessage::NewTrafficFilter(filter),
            NLM_F_CREATE | NLM_F_REPLACE,
        )
    }

    fn set_discipline(
        &mut self,
        operation: &'static str,
        index: u32,
        kind: &str,
    ) -> Result<(), Error> {
        let mut message = TcMessage::default();
        message.header.index = index.cast_signed();
        message.header.parent = TcHandle::ROOT;
        message.attributes = vec![TcAttribute::Kind(kind.to_owned())];
        let unnamed = format!("device {index}");
        let subject = Subject { operation, device: &unnamed };
        let request = RouteNetlinkMessage::NewQueueDiscipline(message);
        let refused = self.change(subject, request, NLM_F_CREATE | NLM_F_REPLACE);
        refused.map_err(|error| self.with_name(index, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::netns::tests::Guard;
    use crate::port::tap::device;

    #[test]
    fn a_tap_does_without() {
        let guard = Guard::new();
        let work = || {
            let _queues = device::open("tap0", 1).unwrap();
            let mut netlink = Netlink::open().unwrap();
            let tap = |netlink: &mut Netlink| netlink.link("tap0").unwrap().unwrap();
            let index = tap(&mut netlink).index;
            netlink.remove_queue(index).unwrap();
            netlink.set_up(index).unwrap();
            assert_eq!(tap(&mut netlink).discipline.as_deref(), Some(NO_QUEUE));
            // Neither comes back.
            netlink.set_down(index).unwrap();
            netlink.set_queue_length(index, 67).unwrap();
            netlink.set_up(index).unwrap();
            assert_eq!(tap(&mut netlink).discipline.as_deref(), Some(NO_QUEUE));
        };
        guard.netns.run(work).unwrap();
    }
    #[test]
    fn a_veth_gets_one() {
        let guard = Guard::new();
        let work = || {
            let mut netlink = Netlink::open().unwrap();
            netlink.add_veth("a0", "a1", 1, None).unwrap();
            let link = |netlink: &mut Netlink| netlink.link("a0").unwrap().unwrap();
            let index = link(&mut netlink).index;
            netlink.set_up(index).unwrap();
            assert_eq!(link(&mut netlink).discipline.as_deref(), Some(NO_QUEUE));
            netlink.add_queue(index).unwrap();
            assert_eq!(link(&mut netlink).discipline.as_deref(), Some(FIFO));
        };
        guard.netns.run(work).unwrap();
    }
}
