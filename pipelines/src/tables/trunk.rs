//! VLAN trunks: the map between a port's segments and their outermost tags.

use dataplane::ids::SegmentId;
use dataplane::wire::vlan::Vid;
use thiserror::Error;

/// The segments of a trunk port: an uplink to a parent device, or an endpoint that receives VLANs
/// tagged. Segments and VLANs map one to one, so a frame can never return by the trunk that it
/// arrived on.
///
/// Frames of other VLANs are dropped, as are untagged frames without a native segment. Frames of
/// the native segment that carry their own tag are not sent: see
/// [`leave`](crate::bridge::vlan::leave). So an untagged uplink carries one network, and none of
/// the link's VLANs in either direction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Trunk {
    /// The segment of untagged frames; [`SegmentId::NONE`] if they are dropped.
    native: SegmentId,
    by_vlan: Vec<(Vid, SegmentId)>,
    by_segment: Vec<(SegmentId, Tagging)>,
}

/// How a segment's frames are tagged on a trunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tagging {
    /// Tagged with this VLAN.
    Tagged(Vid),
    /// Untagged. Where the native VLAN has an identifier, frames that come in tagged with it belong
    /// to it as well (IEEE 802.1Q-2018, 6.9).
    Native(Option<Vid>),
}

impl Tagging {
    const fn vid(self) -> Option<Vid> {
        match self {
            Self::Tagged(vid) | Self::Native(Some(vid)) => Some(vid),
            Self::Native(None) => None,
        }
    }
}

/// The error for adding a segment to a trunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TrunkError {
    #[error("segment 0 is reserved for ports without a network")]
    NoSegment,
    #[error("segment {0} is on the trunk already")]
    Twice(SegmentId),
    #[error("VLAN {vid} of the trunk is segment {taken} already, not {segment}")]
    VlanTaken { vid: Vid, taken: SegmentId, segment: SegmentId },
    #[error("segment {taken} is native on the trunk already, not {segment}")]
    NativeTaken { taken: SegmentId, segment: SegmentId },
}

impl Trunk {
    /// Adds a segment to the trunk.
    ///
    /// # Errors
    ///
    /// [`TrunkError`] if the segment, its VLAN or the native VLAN is already in use.
    pub fn with(mut self, segment: SegmentId, tagging: Tagging) -> Result<Self, TrunkError> {
        if segment == SegmentId::NONE {
            return Err(TrunkError::NoSegment);
        }
        let Err(position) = self.by_segment.binary_search_by_key(&segment, |entry| entry.0) else {
            return Err(TrunkError::Twice(segment));
        };
        if let Some(vid) = tagging.vid() {
            match self.by_vlan.binary_search_by_key(&vid, |&(vid, _)| vid) {
                Ok(index) => {
                    let owner = self.by_vlan[index].1;
                    return Err(TrunkError::VlanTaken { vid, taken: owner, segment });
                }
                Err(index) => self.by_vlan.insert(index, (vid, segment)),
            }
        }
        if let Tagging::Native(_) = tagging {
            if self.native != SegmentId::NONE {
                return Err(TrunkError::NativeTaken { taken: self.native, segment });
            }
            self.native = segment;
        }
        self.by_segment.insert(position, (segment, tagging));
        Ok(self)
    }

    /// Removes a segment from the trunk, if it is present.
    #[must_use]
    pub fn without(mut self, segment: SegmentId) -> Self {
        self.by_segment.retain(|&(other, _)| other != segment);
        self.by_vlan.retain(|&(_, other)| other != segment);
        if self.native == segment {
            self.native = SegmentId::NONE;
        }
        self
    }

    /// The segment of a frame that comes in with this VLAN identifier, 0 if it is untagged;
    /// [`SegmentId::NONE`] if it has none here.
    #[inline]
    pub fn segment(&self, vid: u16) -> SegmentId {
        if vid == 0 {
            return self.native;
        }
        match self.by_vlan.binary_search_by_key(&vid, |(vid, _)| vid.number()) {
            Ok(index) => self.by_vlan[index].1,
            Err(_) => SegmentId::NONE,
        }
    }

    /// The tagging of a segment; `None` if it is not on the trunk.
    #[inline]
    pub fn tagging(&self, segment: SegmentId) -> Option<Tagging> {
        let index = self.by_segment.binary_search_by_key(&segment, |&(segment, _)| segment);
        index.ok().map(|index| self.by_segment[index].1)
    }

    /// All segments, in the order of their numbers.
    pub fn segments(&self) -> impl Iterator<Item = (SegmentId, Tagging)> {
        self.by_segment.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn vid(number: u16) -> Vid {
        Vid::new(number).unwrap()
    }

    #[test]
    fn trunk_maps_vlans_to_segments_and_back() {
        let trunk = Trunk::default().with(SegmentId(3), Tagging::Tagged(vid(4094))).unwrap();
        let trunk = trunk.with(SegmentId(9), Tagging::Native(Some(vid(67)))).unwrap();
        let trunk = trunk.with(SegmentId(1), Tagging::Tagged(vid(1))).unwrap();
        let segments = [0, 1, 67, 68, 4094, 4095].map(|vid| trunk.segment(vid).0);
        assert_eq!(segments, [9, 1, 9, 0, 3, 0]);
        assert_eq!(trunk.tagging(SegmentId(3)), Some(Tagging::Tagged(vid(4094))));
        assert_eq!(trunk.tagging(SegmentId(9)), Some(Tagging::Native(Some(vid(67)))));
        assert_eq!([0, 2, 10].map(|segment| trunk.tagging(SegmentId(segment))), [None; 3]);
        assert_eq!(trunk.segments().map(|(segment, _)| segment.0).collect::<Vec<_>>(), [1, 3, 9]);
    }

    #[test]
    fn conflicting_segment_or_vlan_is_rejected() {
        let trunk = Trunk::default().with(SegmentId(1), Tagging::Tagged(vid(67))).unwrap();
        let trunk = trunk.with(SegmentId(2), Tagging::Native(Some(vid(257)))).unwrap();
        let segment = SegmentId(3);
        let vlan_taken = TrunkError::VlanTaken { vid: vid(67), taken: SegmentId(1), segment };
        let native_taken = TrunkError::NativeTaken { taken: SegmentId(2), segment };
        for (segment, tagging, error) in [
            (SegmentId::NONE, Tagging::Native(None), TrunkError::NoSegment),
            (SegmentId(1), Tagging::Tagged(vid(68)), TrunkError::Twice(SegmentId(1))),
            (SegmentId(2), Tagging::Tagged(vid(68)), TrunkError::Twice(SegmentId(2))),
            (segment, Tagging::Tagged(vid(67)), vlan_taken),
            (segment, Tagging::Native(Some(vid(67))), vlan_taken),
            (segment, Tagging::Native(None), native_taken),
        ] {
            assert_eq!(trunk.clone().with(segment, tagging), Err(error), "{error}");
        }
    }

    fn tagging() -> impl Strategy<Value = Tagging> {
        prop_oneof![
            4 => (1u16..9).prop_map(|number| Tagging::Tagged(vid(number))),
            1 => prop::option::of(1u16..9).prop_map(|number| Tagging::Native(number.map(vid))),
        ]
    }

    proptest! {
        /// After any sequence of changes, the trunk equals one built from the remaining segments,
        /// and both maps agree.
        #[test]
        fn incrementally_changed_trunk_equals_one_built_from_scratch(
            steps in prop::collection::vec((1u16..9, prop::option::weighted(0.7, tagging())), 0..67)
        ) {
            let (mut trunk, mut model) = (Trunk::default(), BTreeMap::new());
            for (segment, tagging) in steps {
                let segment = SegmentId(segment);
                if let Some(tagging) = tagging {
                    if let Ok(extended_trunk) = trunk.clone().with(segment, tagging) {
                        trunk = extended_trunk;
                        model.insert(segment, tagging);
                    }
                } else {
                    trunk = trunk.without(segment);
                    model.remove(&segment);
                }
                let rebuilt = model.iter().try_fold(Trunk::default(), |trunk, (&segment, &tagging)| {
                    trunk.with(segment, tagging)
                });
                prop_assert_eq!(Ok(&trunk), rebuilt.as_ref());
            }
            for (segment, tagging) in trunk.segments() {
                prop_assert_eq!(trunk.tagging(segment), Some(tagging));
                if let Some(vid) = tagging.vid() {
                    prop_assert_eq!(trunk.segment(vid.number()), segment);
                }
                prop_assert_eq!(matches!(tagging, Tagging::Native(_)), trunk.segment(0) == segment);
            }
        }
    }
}
