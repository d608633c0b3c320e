//! Sets a device's queueing discipline (qdisc) and its tc classifier.

use std::os::fd::{AsRawFd, BorrowedFd};

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage::{self, NewFilter, NewQdisc};
use netlink_packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};
use rustix::io::Errno;

use super::{Context, Error, Netlink, ignore_errnos};

/// The name of the qdisc that does not queue.
pub const NO_QUEUE: &str = "noqueue";

/// The name of the FIFO qdisc, whose limit is the device's queue length.
pub const FIFO: &str = "pfifo";

/// A tc filter priority that runs after `tc`'s default priority, so that the user's filters see
/// every packet first.
const LAST_PRIORITY: u32 = 0xc100;

const FIRST_INGRESS: FilterList = FilterList { hook: TcHandle::MIN_INGRESS, priority: 1 };
pub(crate) const SECOND_INGRESS: FilterList = FilterList { priority: 2, ..FIRST_INGRESS };
pub(crate) const LAST_INGRESS: FilterList = FilterList { priority: LAST_PRIORITY, ..FIRST_INGRESS };
const LAST_EGRESS: FilterList = FilterList { hook: TcHandle::MIN_EGRESS, priority: LAST_PRIORITY };
pub(super) const BRIDGE_BYPASS: FilterList =
    FilterList { priority: LAST_PRIORITY + 1, ..FIRST_INGRESS };

/// Identifies a list of a device's tc filters: the `clsact` hook (ingress or egress) and the
/// priority.
#[derive(Clone, Copy)]
pub(crate) struct FilterList {
    hook: u16,
    priority: u32,
}

impl FilterList {
    pub(super) fn message(
        self,
        index: u32,
        handle: u32,
        attributes: Vec<TcAttribute>,
    ) -> TcMessage {
        const ETH_P_ALL: u16 = 3;
        let mut message = TcMessage::default();
        message.header.index = index.cast_signed();
        message.header.parent = TcHandle::new(TcHandle::CLSACT.major, self.hook);
        message.header.handle = handle.into();
        message.header.info = self.priority << 16 | u32::from(ETH_P_ALL.to_be());
        message.attributes = attributes;
        message
    }
}

/// The program of a direct-action BPF classifier.
#[derive(Clone, Copy)]
pub(crate) enum Classifier<'a> {
    /// An eBPF program and its name.
    Program(BorrowedFd<'a>, &'a str),
    /// A classic program that returns this tc action.
    Constant(u32),
}

impl Classifier<'_> {
    fn options(self) -> [TcFilterBpfOption; 3] {
        /// From `linux/pkt_cls.h`.
        const TCA_BPF_OPS_LEN: u16 = 4;
        const TCA_BPF_OPS: u16 = 5;
        /// The instruction `ret #k` (`BPF_RET | BPF_K`, `linux/bpf_common.h`).
        const RETURN: u16 = 0x06;
        let flags = TcFilterBpfOption::Flags(TcBpfFlags::DirectAction);
        match self {
            Self::Program(program, name) => [
                TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned()),
                TcFilterBpfOption::ProgName(name.to_owned()),
                flags,
            ],
            Self::Constant(action) => {
                let option = |kind, value| TcFilterBpfOption::Other(DefaultNla::new(kind, value));
                // A `struct sock_filter`: the opcode, two jump offsets and the operand.
                let instruction = [&RETURN.to_ne_bytes()[..], &[0; 2], &action.to_ne_bytes()];
                let length = option(TCA_BPF_OPS_LEN, 1_u16.to_ne_bytes().into());
                [length, option(TCA_BPF_OPS, instruction.concat()), flags]
            }
        }
    }
}

fn qdisc_message(index: u32, parent: TcHandle, kind: &str) -> TcMessage {
    let mut message = TcMessage::default();
    message.header.index = index.cast_signed();
    message.header.parent = parent;
    message.attributes = vec![TcAttribute::Kind(kind.to_owned())];
    message
}

pub(super) fn clsact_message(index: u32) -> TcMessage {
    let mut message = qdisc_message(index, TcHandle::CLSACT, "clsact");
    message.header.handle.major = TcHandle::CLSACT.major;
    message
}

impl Netlink {
    /// Sets the root qdisc to `noqueue`, so that packets go straight to the driver.
    ///
    /// By default a multi-queue TAP has 256 qdiscs, each with room for three times the queue
    /// length: 24 MB of kernel memory at a length of 4,096. They stay empty, since the TAP driver
    /// queues or drops packets and never pushes back.
    pub fn remove_queue(&mut self, index: u32) -> Result<(), Error> {
        let request = NewQdisc(qdisc_message(index, TcHandle::ROOT, NO_QUEUE));
        self.modify_device("remove the qdisc of", index, request, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Sets a FIFO root qdisc, which holds packets while the driver is busy, as on hardware. A veth
    /// has none by default, and drops them.
    pub fn add_queue(&mut self, index: u32) -> Result<(), Error> {
        let request = NewQdisc(qdisc_message(index, TcHandle::ROOT, FIFO));
        self.modify_device("set a FIFO qdisc on", index, request, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Attaches a direct-action BPF classifier to a device's ingress or egress, or replaces the one
    /// with this `handle`, which is not zero.
    ///
    /// # Errors
    /// `ENOENT` if the kernel lacks `clsact` or `cls_bpf`.
    pub fn set_last_classifier(
        &mut self,
        (index, is_ingress): (u32, bool),
        handle: u32,
        program: BorrowedFd<'_>,
        name: &str,
    ) -> Result<(), Error> {
        let list = if is_ingress { LAST_INGRESS } else { LAST_EGRESS };
        self.set_filter(index, list, handle, Classifier::Program(program, name))
    }

    /// Like [`Netlink::set_last_classifier`], ahead of all other ingress filters.
    ///
    /// # Errors
    /// As [`Netlink::set_last_classifier`]; `EINVAL` if another kind of filter has priority 1.
    pub fn set_first_classifier(
        &mut self,
        index: u32,
        handle: u32,
        program: BorrowedFd<'_>,
        name: &str,
    ) -> Result<(), Error> {
        self.set_filter(index, FIRST_INGRESS, handle, Classifier::Program(program, name))
    }

    /// Removes the classifiers with this handle, and the `clsact` qdisc if it has no other filter.
    pub fn remove_classifiers(&mut self, index: u32, handle: u32) -> Result<(), Error> {
        self.remove_from(index, handle, &[FIRST_INGRESS, SECOND_INGRESS, LAST_INGRESS, LAST_EGRESS])
    }

    /// Removes only the classifiers of [`Netlink::set_last_classifier`].
    pub fn remove_last_classifiers(&mut self, index: u32, handle: u32) -> Result<(), Error> {
        self.remove_from(index, handle, &[LAST_INGRESS, LAST_EGRESS])
    }

    fn remove_from(&mut self, index: u32, handle: u32, lists: &[FilterList]) -> Result<(), Error> {
        let device_name = format!("device {index}");
        let context = Context { operation: "remove a tc program from", device: &device_name };
        for list in lists {
            let filter = list.message(index, handle, vec![TcAttribute::Kind("bpf".to_owned())]);
            let result = self.modify(context, RouteNetlinkMessage::DelFilter(filter), 0);
            // `EINVAL` means that the hook has no filter, or has a filter of another kind at this
            // priority.
            ignore_errnos(&[Errno::INVAL, Errno::NOENT], result)?;
        }
        for list in [LAST_INGRESS, LAST_EGRESS] {
            let mut request = list.message(index, 0, Vec::new());
            request.header.info = 0;
            if !self.dump(context, &RouteNetlinkMessage::GetFilter(request))?.is_empty() {
                return Ok(());
            }
        }
        // Delete the now empty `clsact` qdisc. That fails with `EINVAL` if the filter was on an
        // `ingress` qdisc instead.
        let qdisc = RouteNetlinkMessage::DelQdisc(clsact_message(index));
        ignore_errnos(&[Errno::INVAL], self.modify(context, qdisc, 0))
    }

    pub(crate) fn set_filter(
        &mut self,
        index: u32,
        list: FilterList,
        handle: u32,
        classifier: Classifier<'_>,
    ) -> Result<(), Error> {
        let operation = "attach a tc program to";
        self.add_if_missing(operation, index, NewQdisc(clsact_message(index)))?;
        let options = TcAttribute::Options(classifier.options().map(TcOption::Bpf).into());
        let attributes = vec![TcAttribute::Kind("bpf".to_owned()), options];
        let request = NewFilter(list.message(index, handle, attributes));
        self.modify_device(operation, index, request, NLM_F_CREATE | NLM_F_REPLACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempNetns;

    #[test]
    fn tap_keeps_noqueue_across_a_link_flap() {
        crate::require_root!();
        let namespace = TempNetns::create();
        namespace.ip("tuntap add tap0 mode tap multi_queue");
        namespace.with_netlink(|netlink| {
            let index = netlink.expect_link("tap0").index;
            netlink.remove_queue(index).unwrap();
            netlink.set_up(index).unwrap();
            assert_eq!(netlink.expect_link("tap0").discipline.as_deref(), Some(NO_QUEUE));
            // Check that a link flap or a new queue length does not restore the default qdisc.
            netlink.set_down(index).unwrap();
            netlink.set_queue_length(index, 67).unwrap();
            netlink.set_up(index).unwrap();
            assert_eq!(netlink.expect_link("tap0").discipline.as_deref(), Some(NO_QUEUE));
        });
    }

    #[test]
    fn fifo_qdisc_can_be_added_to_a_veth() {
        crate::require_root!();
        TempNetns::create().with_netlink(|netlink| {
            let index = netlink.add_running_pair();
            assert_eq!(netlink.expect_link("a0").discipline.as_deref(), Some(NO_QUEUE));
            netlink.add_queue(index).unwrap();
            assert_eq!(netlink.expect_link("a0").discipline.as_deref(), Some(FIFO));
        });
    }
}
