//! Applies a front-end's requests to its [`State`], and derives the running rings from that.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use dataplane::port::vhost_user::{Device, Fault, GuestMemory, OFFERED_FEATURES, RingConfig};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{FdFlags, fcntl_setfd};
use vhost::vhost_user::message::{
    VhostTransferStateDirection, VhostTransferStatePhase, VhostUserConfigFlags, VhostUserInflight,
    VhostUserLog, VhostUserMemoryRegion, VhostUserProtocolFeatures, VhostUserShMemConfig,
    VhostUserSharedMsg, VhostUserSingleMemoryRegion, VhostUserVirtioFeatures,
    VhostUserVringAddrFlags, VhostUserVringState,
};
use vhost::vhost_user::{Error, GpuBackend, Result, VhostUserBackendReqHandlerMut};

use super::Rings;
use super::state::{Region, Ring, State};

/// The feature with which rings start disabled.
pub(super) const PROTOCOL_FEATURES: u64 = VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();

type SharedFd = Arc<OwnedFd>;

pub(super) struct Backend {
    pub(super) state: State<SharedFd>,
    /// The mapping of the state's regions.
    memory: Arc<GuestMemory>,
    has_changed: bool,
}

impl Backend {
    pub(super) fn new(state: State<SharedFd>) -> std::result::Result<Self, String> {
        Ok(Self { memory: map_memory(&state.regions)?, state, has_changed: false })
    }

    /// Whether a request since the last call may have changed the [rings](Self::rings).
    pub(super) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// The queue pairs both of whose rings are started and enabled; `None` if there are none.
    pub(super) fn rings(&self) -> std::result::Result<Option<Rings>, String> {
        let mut pairs = Vec::new();
        for (number, [to_guest, from_guest]) in self.state.rings.as_chunks().0.iter().enumerate() {
            if self.is_running(to_guest) && self.is_running(from_guest) {
                pairs.push((number, [self.config(to_guest)?, self.config(from_guest)?]));
            }
        }
        let device = Arc::new(Device::new(Arc::clone(&self.memory), self.state.features));
        Ok((!pairs.is_empty()).then_some(Rings { device, pairs }))
    }

    fn is_running(&self, ring: &Ring<SharedFd>) -> bool {
        ring.kick.is_some() && (ring.is_enabled || self.state.features & PROTOCOL_FEATURES == 0)
    }

    fn config(&self, ring: &Ring<SharedFd>) -> std::result::Result<RingConfig, String> {
        let addresses = ring.addresses.map(|address| self.state.guest_address(address));
        let ([Some(table), Some(available), Some(used)], Some(kick)) = (addresses, &ring.kick)
        else {
            return Err(Fault::RingAddress.to_string());
        };
        RingConfig::new(ring.size, [table, available, used], Arc::clone(kick), ring.call.clone())
            .ok_or_else(|| format!("a ring has {} entries, which is no power of two", ring.size))
    }

    fn ring_mut(&mut self, index: u32) -> Result<&mut Ring<SharedFd>> {
        self.has_changed = true;
        let pairs = self.state.rings.len() / 2;
        self.state.rings.get_mut(index as usize).ok_or_else(|| {
            refusal(format!("it uses more queues than the port's `queues`, which is {pairs}"))
        })
    }

    fn used_index(&self, used_ring: u64) -> Option<u16> {
        let address = self.state.guest_address(used_ring)?;
        self.memory.access(|memory| {
            let [_flags, index] = memory.slice(address, 4)?.as_u16s()? else { return None };
            Some(index.load(Ordering::Acquire))
        })
    }
}

fn map_memory(regions: &[Region<SharedFd>]) -> std::result::Result<Arc<GuestMemory>, String> {
    let mut memory = GuestMemory::default();
    for Region { file, offset, len, guest_address, .. } in regions {
        let result = memory.add_region(file.as_fd(), *offset, *guest_address, *len);
        result.map_err(|error| format!("its memory cannot be mapped: {error}"))?;
    }
    Ok(Arc::new(memory))
}

/// Keeps a received file from the programs that heddle runs.
fn keep(file: File) -> Result<SharedFd> {
    fcntl_setfd(&file, FdFlags::CLOEXEC).map_err(refusal)?;
    Ok(Arc::new(file.into()))
}

fn keep_eventfd(file: File) -> Result<SharedFd> {
    fcntl_setfl(&file, OFlags::NONBLOCK).map_err(refusal)?;
    keep(file)
}

fn refusal(reason: impl ToString) -> Error {
    Error::ReqHandlerError(io::Error::other(reason.to_string()))
}

fn not_offered<T>() -> Result<T> {
    Err(Error::InvalidOperation("heddle does not offer it"))
}

impl VhostUserBackendReqHandlerMut for Backend {
    fn set_owner(&mut self) -> Result<()> {
        Ok(())
    }

    fn reset_owner(&mut self) -> Result<()> {
        self.has_changed = true;
        for ring in &mut self.state.rings {
            ring.kick = None;
        }
        Ok(())
    }

    fn get_features(&mut self) -> Result<u64> {
        Ok(OFFERED_FEATURES | PROTOCOL_FEATURES)
    }

    fn set_features(&mut self, features: u64) -> Result<()> {
        self.has_changed |= self.state.features != features;
        self.state.features = features;
        Ok(())
    }

    fn get_protocol_features(&mut self) -> Result<VhostUserProtocolFeatures> {
        Ok(VhostUserProtocolFeatures::MQ)
    }

    fn set_protocol_features(&mut self, features: u64) -> Result<()> {
        self.state.protocol_features = features;
        Ok(())
    }

    /// For a network device, front-ends take it as the number of pairs.
    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(self.state.rings.len() as u64 / 2)
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _postcopy_listening: Option<bool>,
    ) -> Result<Option<Vec<u64>>> {
        let to_region = |(region, file): (&VhostUserMemoryRegion, File)| {
            Ok(Region {
                file: keep(file)?,
                offset: region.mmap_offset,
                len: region.memory_size,
                guest_address: region.guest_phys_addr,
                process_address: region.user_addr,
            })
        };
        self.state.regions = regions.iter().zip(files).map(to_region).collect::<Result<_>>()?;
        self.memory = map_memory(&self.state.regions).map_err(refusal)?;
        self.has_changed = true;
        Ok(None)
    }

    fn set_vring_num(&mut self, index: u32, size: u32) -> Result<()> {
        self.ring_mut(index)?.size = size.try_into().map_err(|_| Error::InvalidParam)?;
        Ok(())
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        _flags: VhostUserVringAddrFlags,
        table: u64,
        used: u64,
        available: u64,
        _log: u64,
    ) -> Result<()> {
        self.ring_mut(index)?.addresses = [table, available, used];
        Ok(())
    }

    /// The used ring has the index. After a crash of heddle, DPDK would give a wrong one here.
    fn set_vring_base(&mut self, index: u32, _base: u32) -> Result<()> {
        self.ring_mut(index).map(drop)
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        let ring = self.ring_mut(index)?;
        ring.kick = None;
        let [.., used_ring] = ring.addresses;
        Ok(VhostUserVringState::new(index, self.used_index(used_ring).unwrap_or(0).into()))
    }

    fn set_vring_kick(&mut self, index: u8, file: Option<File>) -> Result<()> {
        let file = file.ok_or_else(|| refusal("it has no eventfd for the guest's kicks"))?;
        self.ring_mut(index.into())?.kick = Some(keep_eventfd(file)?);
        Ok(())
    }

    fn set_vring_call(&mut self, index: u8, file: Option<File>) -> Result<()> {
        self.ring_mut(index.into())?.call = file.map(keep_eventfd).transpose()?;
        Ok(())
    }

    /// Faults are reported by heddle's log and status.
    fn set_vring_err(&mut self, _index: u8, _file: Option<File>) -> Result<()> {
        Ok(())
    }

    fn set_vring_enable(&mut self, index: u32, is_enabled: bool) -> Result<()> {
        self.ring_mut(index)?.is_enabled = is_enabled;
        Ok(())
    }

    fn reset_device(&mut self) -> Result<()> {
        not_offered()
    }

    fn get_config(&mut self, _: u32, _: u32, _: VhostUserConfigFlags) -> Result<Vec<u8>> {
        not_offered()
    }

    fn set_config(&mut self, _: u32, _: &[u8], _: VhostUserConfigFlags) -> Result<()> {
        not_offered()
    }

    fn set_gpu_socket(&mut self, _: GpuBackend) -> Result<()> {
        not_offered()
    }

    fn get_shared_object(&mut self, _: VhostUserSharedMsg) -> Result<File> {
        not_offered()
    }

    fn get_inflight_fd(&mut self, _: &VhostUserInflight) -> Result<(VhostUserInflight, File)> {
        not_offered()
    }

    fn set_inflight_fd(&mut self, _: &VhostUserInflight, _: File) -> Result<()> {
        not_offered()
    }

    fn get_max_mem_slots(&mut self) -> Result<u64> {
        not_offered()
    }

    fn add_mem_region(
        &mut self,
        _: &VhostUserSingleMemoryRegion,
        _: File,
        _: Option<bool>,
    ) -> Result<Option<u64>> {
        not_offered()
    }

    fn remove_mem_region(&mut self, _: &VhostUserSingleMemoryRegion) -> Result<()> {
        not_offered()
    }

    fn set_device_state_fd(
        &mut self,
        _: VhostTransferStateDirection,
        _: VhostTransferStatePhase,
        _: File,
    ) -> Result<Option<File>> {
        not_offered()
    }

    fn check_device_state(&mut self) -> Result<()> {
        not_offered()
    }

    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        not_offered()
    }

    fn set_log_base(&mut self, _: &VhostUserLog, _: File) -> Result<()> {
        not_offered()
    }
}
