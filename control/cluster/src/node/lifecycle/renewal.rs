//! Renews this host's certificate before it expires, and when the host's role, the recovery epoch
//! or the CA changes.

use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use keys::Identity;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use tokio::time::{Instant, sleep};

use super::{LocalNode, NodeEvent};
use crate::Role;
use crate::node::rpc_handler::Admission;
use crate::node::thread::Error;
use crate::pki::certificate::{LIFETIME, MAX_CLOCK_SKEW, der, to_pem};
use crate::records::signed_set::RecordSigner;
use crate::rpc::paths::RENEW_PATH;

const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between renewals while this host's clock disagrees with the leader's.
const WRONG_CLOCK_INTERVAL: Duration = Duration::from_secs(3_600);

impl LocalNode {
    /// Renews this host's certificate if that is due. A manager issues its own, unless the CA has
    /// changed. In all other cases the leader is asked, and the certificate arrives as an event.
    pub(super) fn renew_if_due(&mut self) -> Result<(), Error> {
        let old_admission = &self.credentials.admission;
        let local_manager = self.handler.manager();
        let has_other_authority = local_manager.as_ref().is_some_and(|manager| {
            let state = manager.machine.state();
            state.roster.authority().is_some_and(|ca| ca.certificate != old_admission.authority)
        });
        let is_ca_rotated = has_other_authority || self.member_rpc.trust.has_seen_other_authority();
        let is_renewal_paused =
            self.clock_skew_seen_at.is_some_and(|t| t.elapsed() < WRONG_CLOCK_INTERVAL);
        let is_raft_member = self.credentials.view.keeping.contains(&old_admission.host);
        let has_other_role = match old_admission.role {
            Role::Worker => self.is_manager(),
            Role::Manager => !self.is_manager() && !is_raft_member,
        };
        let is_outdated = has_other_role || old_admission.epoch() < self.credentials.epoch;
        if !(is_ca_rotated || is_outdated || self.is_renewal_due() && !is_renewal_paused) {
            return Ok(());
        }
        let identity_cert = self_signed_certificate(&self.resources.identity);
        let self_issued = local_manager
            .and_then(|manager| manager.issue_admission(identity_cert, old_admission.host).ok());
        // A manager whose Raft state lags may issue itself a certificate with an outdated role or
        // CA. Such a certificate is discarded.
        let new_admission = self_issued
            .filter(|new| new.role == Role::Manager && new.authority == old_admission.authority);
        if let Some(admission) = new_admission.filter(|_| is_outdated || self.is_renewal_due()) {
            return self.install_certificate(admission);
        }
        while self.tasks.renewal.try_join_next().is_some() {}
        if self.tasks.renewal.is_empty() {
            let managers = self.session.managers.clone();
            let events = self.event_sender.clone();
            self.tasks.renewal.spawn_local(async move {
                match managers.call(RENEW_PATH, &()).await {
                    Ok(admission) => _ = events.send(NodeEvent::Renewed(admission)),
                    Err(error) => {
                        tracing::warn!(%error, "cannot renew the cluster certificate");
                        sleep(RETRY_INTERVAL).await;
                    }
                }
            });
        }
        Ok(())
    }

    /// Presents a new certificate from now on, and trusts only its CA.
    pub(crate) fn install_certificate(&mut self, admission: Admission) -> Result<(), Error> {
        self.replica.set_signer(signer(&admission, &self.resources.identity)?);
        self.member_rpc.tls.show(certified_key(&admission, &self.resources.identity)?);
        let is_ca_rotated = self.member_rpc.trust.set_authority(der(&admission.authority)?);
        self.credentials.issued_at = admission.issued_at();
        self.credentials.admission = admission;
        self.needs_saving = true;
        self.clock_skew_seen_at = self.is_renewal_due().then(Instant::now);
        if self.clock_skew_seen_at.is_some() {
            let now = since_epoch();
            let issued = self.credentials.issued_at;
            tracing::warn!(
                "this host's clock is {} s {} the leader's: synchronize the clocks",
                now.abs_diff(issued).as_secs(),
                if now < issued { "behind" } else { "ahead of" }
            );
        }
        if !is_ca_rotated {
            return Ok(());
        }
        tracing::info!(authority = %self.member_rpc.trust.ca_fingerprint(), "switched to the new cluster CA");
        // Closes inbound connections, because the old CA may have authenticated them. Clients learn
        // of the new CA when they reconnect.
        self.handler.disconnect_all.notify_waiters();
        self.restart_view_polling();
        self.sync_tasks.clear();
        self.update_sync_tasks()
    }

    /// Whether half of the certificate's lifetime has passed, or it was issued in the future.
    fn is_renewal_due(&self) -> bool {
        let now = since_epoch();
        let issued_at = self.credentials.issued_at;
        now > issued_at + LIFETIME / 2 || now + MAX_CLOCK_SKEW < issued_at
    }
}

/// The identity certificate, which this host presents before it joins a cluster.
pub(crate) fn self_signed_certificate(identity: &Identity) -> &CertificateDer<'static> {
    &identity.certified.cert[0]
}

/// This host's TLS certificate chain: its cluster certificate, the CA's certificate and its
/// self-signed identity certificate.
pub(crate) fn certified_key(
    admission: &Admission,
    identity: &Identity,
) -> Result<CertifiedKey, Error> {
    let self_signed = self_signed_certificate(identity).clone();
    let chain = vec![der(&admission.certificate)?, der(&admission.authority)?, self_signed];
    let certified = CertifiedKey::new(chain, Arc::clone(&identity.certified.key));
    certified.keys_match()?;
    Ok(certified)
}

/// Creates the signer of this host's records. Its chain has the cluster and identity certificates;
/// earlier releases read only the first.
pub(super) fn signer(admission: &Admission, identity: &Identity) -> Result<RecordSigner, Error> {
    let chain = admission.certificate.clone() + &to_pem(self_signed_certificate(identity));
    Ok(RecordSigner::new(chain, &*identity.certified.key)?)
}
