//! Keeps this host's certificate in step with the time, its role, the epoch and the CA.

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
use crate::pki::certificate::{LIFETIME, MAX_CLOCK_SKEW, der, pem};
use crate::records::signed_set::RecordSigner;
use crate::rpc::failover::ask_any;
use crate::rpc::paths::RENEW_PATH;

/// The interval after a failed renewal.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between renewals while this host's clock disagrees with the leader's.
const WRONG_CLOCK_INTERVAL: Duration = Duration::from_secs(3_600);

impl LocalNode {
    /// Gets another certificate if that is due. A manager issues its own unless the CA has changed;
    /// others ask the leader, and are heard later.
    pub(super) fn renew_if_due(&mut self) -> Result<(), Error> {
        let own = &self.card.admission;
        let issuer = self.office.manager();
        let has_other_authority = issuer.as_ref().is_some_and(|manager| {
            let state = manager.machine().state();
            state.roster.authority().is_some_and(|it| it.certificate != own.authority)
        });
        let is_rotated = has_other_authority || self.prober.trust.has_seen_other_authority();
        let is_paused = self.wrong_clock.is_some_and(|at| at.elapsed() < WRONG_CLOCK_INTERVAL);
        let is_needed = self.card.view.keeping.contains(&own.host);
        let has_other_role = match own.role {
            Role::Worker => self.is_manager(),
            Role::Manager => !self.is_manager() && !is_needed,
        };
        let is_outdated = has_other_role || own.epoch() < self.card.epoch;
        if !(is_rotated || is_outdated || self.is_old() && !is_paused) {
            return Ok(());
        }
        let shown = self_signed_certificate(&self.identity);
        let issued = issuer.and_then(|manager| manager.issue(shown, own.host).ok());
        // A manager that is catching up may have an old role or CA in its state.
        let is_current =
            |new: &Admission| new.role == Role::Manager && new.authority == own.authority;
        if let Some(admission) =
            issued.filter(|new| is_current(new) && (is_outdated || self.is_old()))
        {
            return self.show(admission);
        }
        while self.renewing.try_join_next().is_some() {}
        if self.renewing.is_empty() {
            let (client, managers) =
                (Arc::clone(&self.contact.client), self.contact.managers.subscribe());
            let told = self.heard.0.clone();
            self.renewing.spawn_local(async move {
                match ask_any(&client, &managers, RENEW_PATH, &()).await {
                    Ok(admission) => _ = told.send(NodeEvent::Renewed(admission)),
                    Err(error) => {
                        tracing::warn!(%error, "cannot renew the cluster certificate");
                        sleep(RETRY_INTERVAL).await;
                    }
                }
            });
        }
        Ok(())
    }

    /// Shows another certificate from now on, and trusts its CA alone.
    pub(crate) fn show(&mut self, admission: Admission) -> Result<(), Error> {
        self.library.seal_by(signer(&admission, &self.identity)?);
        self.prober.side.show(certified(&admission, &self.identity)?);
        let is_rotated = self.prober.trust.set_authority(der(&admission.authority)?);
        (self.card.admitted, self.card.admission) = (admission.issued(), admission);
        self.is_news = true;
        self.wrong_clock = self.is_old().then(Instant::now);
        if self.wrong_clock.is_some() {
            let (now, issued) = (since_epoch(), self.card.admitted);
            tracing::warn!(
                "this host's clock is {} s {} the leader's: synchronize the clocks",
                now.abs_diff(issued).as_secs(),
                if now < issued { "behind" } else { "ahead of" }
            );
        }
        if !is_rotated {
            return Ok(());
        }
        tracing::info!(authority = %self.prober.trust.authority(), "switched to the new cluster CA");
        // The old CA may have vouched for these connections. Clients see the new CA when they return.
        self.office.revoke();
        self.follow_managers();
        self.listeners.clear();
        self.listen_to_others()
    }

    /// Whether half of the certificate's lifetime is over, or it is from a time that is yet to come.
    fn is_old(&self) -> bool {
        let (now, admitted) = (since_epoch(), self.card.admitted);
        now > admitted + LIFETIME / 2 || now + MAX_CLOCK_SKEW < admitted
    }
}

/// What this host shows of itself before it belongs to a cluster.
pub(crate) fn self_signed_certificate(identity: &Identity) -> &CertificateDer<'static> {
    &identity.certified.cert[0]
}

/// The cluster's certificate for this host, followed by the CA's and by this host's identity.
pub(crate) fn certified(admission: &Admission, identity: &Identity) -> Result<CertifiedKey, Error> {
    let own = self_signed_certificate(identity).clone();
    let chain = vec![der(&admission.certificate)?, der(&admission.authority)?, own];
    let certified = CertifiedKey::new(chain, Arc::clone(&identity.certified.key));
    certified.keys_match()?;
    Ok(certified)
}

/// Signs this host's records. Earlier releases read only the first of their two certificates.
pub(super) fn signer(admission: &Admission, identity: &Identity) -> Result<RecordSigner, Error> {
    let chain = admission.certificate.clone() + &pem(self_signed_certificate(identity));
    Ok(RecordSigner::new(chain, &identity.certified)?)
}
