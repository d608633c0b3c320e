//! A compiled ACL. Its classifier has what the rules themselves state. What changes with other
//! objects is in [`Condition`]s, which are checked for each rule that the classifier finds, so a
//! new container recompiles no classifier.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::classifier::Classifier;
use super::condition::{Condition, Match};
use super::{Flow, PendingLookups, ResolvedAddresses, Rule, Sites};
use crate::tables::connection_log::{Judgement, LogWriter};

/// A compiled ACL. Equal ACLs have the same [hash](Rules::content_hash).
#[derive(Clone, derive_more::Debug)]
#[debug("Rules({:?}, {conditions:?}, {binding:?})", classifier.rules)]
pub struct Rules {
    classifier: Arc<Classifier>,
    /// By rule; empty if no rule has any.
    conditions: Vec<Vec<Condition>>,
    /// The indices of the rules that reject, in ascending order.
    rejecting: Vec<u32>,
    binding: Binding,
    edition: u64,
    edition_mask: u64,
}

/// How an ACL applies to one endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Binding {
    /// Whether verdicts take effect.
    pub mode: Mode,
    /// Set for an endpoint whose policy is not basic. It tells its flows from those of earlier
    /// owners of its port and address.
    pub owner: Option<u64>,
    /// The network's ACL with this endpoint's conditions, in place of the one in the tables.
    pub network: Option<Arc<Rules>>,
    /// The addresses that the endpoint has resolved.
    pub resolved: Option<Arc<ResolvedAddresses>>,
    /// Whether a published port leads to the endpoint.
    pub is_published: bool,
    /// Where its connections are logged.
    pub log: Option<Arc<LogWriter>>,
    /// The DNS queries that are forwarded for it.
    pub lookups: Option<Arc<PendingLookups>>,
    /// Whether an outgoing connection that only the final denial matches is rejected.
    pub rejects_outgoing: bool,
    /// Whether only a tracked flow has replies, as in the kernel's conntrack. Otherwise the ports of
    /// an untracked TCP segment decide, which a guest needs to bring its connections from another
    /// host.
    pub needs_tracked_flows: bool,
    /// For a peer: the routed links that limit its source and destination addresses.
    pub sites: Vec<Sites>,
}

/// Whether the verdicts of an ACL take effect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Denied packets are dropped.
    #[default]
    Enforce,
    /// Verdicts are only logged.
    Audit,
    /// There are no rules, and flows are tracked only for the log.
    Observe,
}

/// Identifies the domain that has allowed a flow; zero for none. It is kept in the flow's conntrack
/// entry, so that the flow outlives the resolved address.
pub(crate) type DomainTag = u16;

/// The hit counter of one rule.
#[derive(Clone)]
pub(crate) struct HitCounter {
    classifier: Arc<Classifier>,
    index: u32,
}

impl HitCounter {
    pub(crate) fn add(&self, hits: u64) {
        self.classifier.hits[self.index as usize].fetch_add(hits, Relaxed);
    }
}

impl Rules {
    /// Compiles rules, which are matched in this order.
    pub fn new(rules: Vec<Rule>) -> Self {
        let classifier = Arc::new(Classifier::new(rules));
        Self::assemble(classifier, Vec::new(), Binding::default())
    }

    /// The same rules and hit counters, with these further conditions for each rule, for one
    /// endpoint.
    #[must_use]
    pub fn bind(&self, conditions: Vec<Vec<Condition>>, binding: Binding) -> Self {
        Self::assemble(Arc::clone(&self.classifier), conditions, binding)
    }

    /// Makes the denying rules with these ascending indices answer the sender.
    #[must_use]
    pub fn with_rejecting(self, rejecting: Vec<u32>) -> Self {
        Self { rejecting, ..self }
    }

    fn assemble(
        classifier: Arc<Classifier>,
        mut conditions: Vec<Vec<Condition>>,
        binding: Binding,
    ) -> Self {
        if conditions.iter().all(Vec::is_empty) {
            conditions = Vec::new();
        }
        // Tracked flows outlive the process, so the hash of equal rules must not change.
        let mut edition = if classifier.rules.is_empty() { 0 } else { classifier.rules_hash };
        if binding.owner.is_some() || !conditions.is_empty() {
            let mut hasher = DefaultHasher::new();
            let network_edition = binding.network.as_deref().map(Self::content_hash);
            (edition, &conditions, network_edition).hash(&mut hasher);
            (binding.mode, binding.owner, binding.is_published).hash(&mut hasher);
            edition = hasher.finish() >> 16;
        }
        let edition_mask = if binding.owner.is_some() { u32::MAX.into() } else { u64::MAX >> 16 };
        Self { classifier, conditions, rejecting: Vec::new(), binding, edition, edition_mask }
    }

    /// A 48-bit hash of all that its verdicts depend on, except resolved addresses.
    #[inline(always)]
    pub fn content_hash(&self) -> u64 {
        self.edition
    }

    /// The bits of a conntrack entry's MAC address that hold the hash. The others hold the
    /// [`DomainTag`].
    #[inline(always)]
    pub(crate) const fn edition_mask(&self) -> u64 {
        self.edition_mask
    }

    /// How it applies to its endpoint.
    #[inline(always)]
    pub const fn binding(&self) -> &Binding {
        &self.binding
    }

    /// Each rule with its hit count.
    pub fn iter(&self) -> impl Iterator<Item = (&Rule, u64)> {
        let Classifier { rules, hits, .. } = &*self.classifier;
        rules.iter().zip(hits.iter().map(|hits| hits.load(Relaxed)))
    }

    /// Copies the hit counts from `previous`, if its rules differ from these only in their
    /// addresses.
    pub fn inherit_hits(&self, previous: &Self) {
        self.classifier.count_on(&previous.classifier);
    }

    /// Finds the first matching rule and counts a hit. Returns its index and whether it allows the
    /// flow.
    pub fn judge(&self, flow: &Flow) -> Option<(u32, bool)> {
        let judgement = self.evaluate(flow, &self.binding, 0);
        let index = judgement.rule?;
        self.count_hit(index);
        Some((index, judgement.allows))
    }

    pub(crate) fn rejects(&self, index: u32) -> bool {
        self.rejecting.binary_search(&index).is_ok()
    }

    /// Whether a rule matches every flow, as `deny any` does.
    pub(crate) fn is_unconditional(&self, index: u32) -> bool {
        let rule = &self.classifier.rules[index as usize];
        matches!(
            rule,
            Rule { direction: None, protocol: None, from: None, to: None, ports: None, .. }
        ) && self.conditions_of(index as usize).next().is_none()
    }

    pub(crate) fn count_hit(&self, index: u32) {
        self.classifier.hits[index as usize].fetch_add(1, Relaxed);
    }

    pub(crate) fn hit_counter(&self, index: u32) -> HitCounter {
        HitCounter { classifier: Arc::clone(&self.classifier), index }
    }

    /// The index of the first rule with a domain that can match a flow.
    pub(crate) fn first_domain_rule(&self, flow: &Flow) -> Option<usize> {
        self.classifier.first_match(flow, |index| {
            self.conditions_of(index).any(|condition| matches!(condition, Condition::Domain(_)))
        })
    }

    fn conditions_of(&self, index: usize) -> impl Iterator<Item = &Condition> {
        self.conditions.get(index).into_iter().flatten()
    }

    /// Evaluates a flow of the endpoint with `binding`. A container whose identity is unknown
    /// matches a rule that denies, and none that allows.
    pub(crate) fn evaluate(
        &self,
        flow: &Flow,
        binding: &Binding,
        earlier_domain: DomainTag,
    ) -> Judgement {
        let rules = &self.classifier.rules;
        let mut lacks_identity = false;
        let found = self.classifier.first_match(flow, |index| {
            let results = self
                .conditions_of(index)
                .map(|condition| condition.check(flow, binding, earlier_domain));
            let result = results.min().unwrap_or(Match::Yes);
            lacks_identity |= result == Match::Unknown;
            result == Match::Yes || result == Match::Unknown && !rules[index].allows
        });
        let mut judgement = Judgement { lacks_identity, ..Judgement::default() };
        if let Some(index) = found {
            judgement.rule = u32::try_from(index).ok();
            judgement.allows = rules[index].allows;
            judgement.domain = self
                .conditions_of(index)
                .find_map(|condition| condition.domain_tag(binding))
                .unwrap_or(0);
        }
        judgement
    }
}

/// Hit counts are ignored.
impl PartialEq for Rules {
    fn eq(&self, other: &Self) -> bool {
        (Arc::ptr_eq(&self.classifier, &other.classifier)
            || self.classifier.rules == other.classifier.rules)
            && self.conditions == other.conditions
            && self.rejecting == other.rejecting
            && self.binding == other.binding
    }
}

impl Eq for Rules {}
