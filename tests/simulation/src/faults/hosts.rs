//! Fits the fault plan to the hosts that are in service, and starts and stops hosts for the operator.
//!
//! The plan is made for three founding nodes. A fault of a whole region hits whichever nodes it has by then. A fault of
//! one node may find it gone or without replicas; it is then excused, and does not count as coverage of its kind.

use super::Faults;
use crate::plan::Kind;
use crate::site::{Request, Site, Startup, is_spare};
use std::sync::Arc;
use std::time::Duration;
use turmoil::Sim;

/// How long after its planned end an excusable fault waits for its target or its effect.
pub(super) const GRACE: Duration = Duration::from_secs(2);

impl Faults {
    /// Executes the operator's requests. One waits while a fault has its host down or degraded.
    pub(super) fn serve_requests(&mut self, sim: &mut Sim<'_>) {
        let asking = self.sites.values().filter(|site| site.request().is_some());
        for site in asking.cloned().collect::<Vec<Arc<Site>>>() {
            let holds = |kind: &Kind| kind.is_exclusive() && kind.needs().contains(&site.name);
            if self.on.keys().any(|on| holds(&self.plan[*on].kind)) {
                continue;
            }
            let Some(request) = site.take_request() else { continue };
            self.trace
                .event("host", format!("{} {request:?}", site.name).as_bytes());
            tracing::info!(host = %site.name, ?request, "operator");
            self.crash(sim, &site.name);
            match request {
                Request::Stop => site.set_startup(Startup::Off),
                Request::Start(startup) => site.set_startup(startup),
                Request::Wipe => {
                    site.set_startup(Startup::Off);
                    site.wipe().expect("the simulation's own directory is writable");
                }
            }
            sim.bounce(site.name.as_str());
        }
    }

    /// The hosts among these that exist and are meant to run.
    pub(super) fn in_service(&self, mut hosts: Vec<String>) -> Vec<String> {
        hosts.retain(|host| self.sites.get(host).is_some_and(|site| site.is_in_service()));
        hosts
    }

    /// The nodes that the fault needs now.
    pub(super) fn targets(&self, kind: &Kind) -> Vec<String> {
        if kind.is_regional() {
            self.in_service(kind.needs())
        } else {
            kind.needs()
        }
    }

    /// The links among these whose hosts exist.
    pub(super) fn existing(
        &self,
        links: impl IntoIterator<Item = (String, String)>,
    ) -> impl Iterator<Item = (String, String)> {
        let exists = |host: &String| !is_spare(host) || self.sites.contains_key(host);
        links.into_iter().filter(move |(a, b)| exists(a) && exists(b))
    }

    /// Why the fault may remain without an effect, if it may.
    pub(super) fn excuse(&self, n: usize) -> Option<String> {
        let kind = &self.plan[n].kind;
        let matters = |site: &Site| match kind {
            // It takes a majority of the region's nodes to identify a wrong clock.
            Kind::ClockOffset(..) => kind.region() == Some(site.region),
            _ => !kind.is_regional() && kind.needs().contains(&site.name),
        };
        let changed = self.sites.values().find(|site| site.has_changed() && matters(site))?;
        Some(format!("the operator had changed {}", changed.name))
    }

    /// Gives up on a fault that has not started, if it has an excuse.
    pub(super) fn skip_if_excused(&mut self, sim: &Sim<'_>, n: usize) {
        let Some(excuse) = self.excuse(n) else { return };
        let id = self.plan[n].id.clone();
        self.times.insert(n, (sim.elapsed(), Some(sim.elapsed())));
        self.done.insert(n);
        self.excused.insert(id.clone());
        self.effects.insert(id, excuse);
    }
}
