//! The kernels and the emulated hardware.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Machine {
    pub(crate) kernel: Kernel,
    pub(crate) nic: Nic,
    pub(crate) cpus: Cpus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kernel {
    Linux5_10,
    Linux6_1,
    Linux6_12,
    Newest,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Nic {
    Igb,
    /// virtio-net with two queues.
    Virtio,
    /// virtio-net with `iommu_platform=on`, so that the driver uses the DMA API, which zero-copy
    /// AF_XDP needs.
    VirtioIommu,
    /// virtio-net with `ctrl_guest_offloads=off`, so that the guest cannot disable receive
    /// offloads.
    VirtioFixedOffloads,
    /// Like `VirtioFixedOffloads`, without TSO. Only partial checksums cannot be turned off, so XDP
    /// runs in skb mode.
    VirtioFixedChecksums,
    /// virtio-net with four queues. The driver enables one per CPU, and the others when XDP is
    /// attached.
    VirtioSpareQueues,
    E1000e,
    Vmxnet3,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cpus {
    Two,
    Four,
    /// CPUs 0 to 3 on NUMA node 0; CPUs 4 to 7 and the NIC under test on node 1.
    TwoNodes,
}

impl Machine {
    /// Whether the driver is known to have zero-copy AF_XDP at an MTU of 1500.
    pub(crate) fn has_zero_copy(self) -> bool {
        self.kernel == Kernel::Newest && matches!(self.nic, Nic::Igb | Nic::VirtioIommu)
    }

    /// QEMU's arguments for the CPUs, the memory and the three NICs.
    pub(super) fn qemu_args(self) -> String {
        let mut arguments = format!("-machine q35 -cpu max -m 2G {}", self.cpus.qemu_args());
        for (n, nic) in [self.nic, self.nic, Nic::Virtio].into_iter().enumerate() {
            let (device, queues) = nic.qemu_device();
            // Offloads are on only for virtio-net, because a physical link carries only complete
            // frames. Given an incomplete inner checksum, QEMU's hardware NIC models would complete
            // the outer one instead.
            let offloads = if nic.driver() == "virtio_net" { "on" } else { "off" };
            let bus = if self.cpus == Cpus::TwoNodes { "node1" } else { "pcie.0" };
            arguments += &format!(
                " -netdev tap,id=tap{n},ifname=tap{n},queues={queues},vnet_hdr={offloads},script=no,downscript=no \
                  -device pcie-root-port,id=slot{n},chassis={n},bus={bus} \
                  -device {device},id=eth{n},bus=slot{n},netdev=tap{n},mac=52:54:00:00:00:1{n},romfile="
            );
        }
        arguments
    }
}

impl Kernel {
    pub(super) fn debian_suite(self) -> &'static str {
        match self {
            Self::Linux5_10 => "bullseye",
            Self::Linux6_1 => "bookworm",
            Self::Linux6_12 => "trixie",
            Self::Newest => "trixie-backports",
        }
    }
}

impl Nic {
    pub(super) fn driver(self) -> &'static str {
        match self {
            Self::Igb => "igb",
            Self::E1000e => "e1000e",
            Self::Vmxnet3 => "vmxnet3",
            _ => "virtio_net",
        }
    }

    /// QEMU's device, and the number of queues of its TAP.
    fn qemu_device(self) -> (String, u8) {
        let (options, queues) = match self {
            Self::Igb | Self::E1000e | Self::Vmxnet3 => return (self.driver().to_owned(), 1),
            Self::Virtio => ("", 2),
            Self::VirtioIommu => (",disable-legacy=on,iommu_platform=on", 2),
            Self::VirtioFixedOffloads => (",ctrl_guest_offloads=off", 2),
            Self::VirtioFixedChecksums => (
                ",ctrl_guest_offloads=off,guest_tso4=off,guest_tso6=off,guest_ecn=off,guest_ufo=off",
                2,
            ),
            Self::VirtioSpareQueues => ("", 4),
        };
        (format!("virtio-net-pci,mq=on,vectors={}{options}", 2 * queues + 2), queues)
    }
}

impl Cpus {
    fn qemu_args(self) -> &'static str {
        match self {
            Self::Two => "-smp 2",
            Self::Four => "-smp 4",
            Self::TwoNodes => {
                "-smp 8,sockets=2 \
                 -object memory-backend-ram,id=ram0,size=1G -numa node,nodeid=0,cpus=0-3,memdev=ram0 \
                 -object memory-backend-ram,id=ram1,size=1G -numa node,nodeid=1,cpus=4-7,memdev=ram1 \
                 -device pxb-pcie,id=node1,bus=pcie.0,bus_nr=128,numa_node=1"
            }
        }
    }
}
