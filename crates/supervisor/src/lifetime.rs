//! A worker of a lab that ends by itself. It is not started again, and nobody misses it, until the next `node up`.

use std::time::Duration;

use mutirao_core::Ending;
use mutirao_lab::admission::Request;
use mutirao_lab::contacts::About;
use mutirao_lab::home::{Home, Stored};
use mutirao_lab::roster::Role;
use mutirao_lab::{Outcome, renewal};
use serde::{Deserialize, Serialize};

use crate::machine::Machine;

/// A worker has ended, for this reason, before any master accepted it.
#[derive(Debug, thiserror::Error)]
#[error("the worker has ended without ever reaching a master: {0}")]
pub struct NeverServed(pub String);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Lifetime {
    /// When `--end-after` began to count, in milliseconds since 1970.
    began: Option<u64>,
    /// Why the worker has ended, if it has.
    ended: Option<String>,
    /// Whether that is the reason why it has never reached a master.
    has_failed: bool,
}

impl Stored for Lifetime {
    const FILE: &str = "lifetime.json";
}

/// Follows `up` or `join`. The time of a worker that is up begins anew only with another `--end-after`.
pub fn begin(home: &Home, before: &Machine, machine: &Machine, is_in_foreground: bool) -> Outcome<()> {
    let limit = machine.worker.get("end-after");
    if before.is_up && !is_in_foreground && !has_ended(home) && before.worker.get("end-after") == limit {
        return Ok(());
    }
    home.remove(Lifetime::FILE);
    if limit.is_some() {
        home.save(&Lifetime { began: Some(mutirao_os::wall_clock().as_millis() as u64), ..Lifetime::default() })?;
    }
    Ok(())
}

/// How much of `--end-after` has passed.
pub fn used(home: &Home) -> Duration {
    let began = home.load::<Lifetime>().unwrap_or_default().began;
    began.map_or(Duration::ZERO, |began| mutirao_os::wall_clock().saturating_sub(Duration::from_millis(began)))
}

/// The worker calls this before it gives up its lock.
pub fn note_end(home: &Home, ending: Ending) -> Outcome<()> {
    let has_failed = matches!(ending, Ending::NeverServed(_));
    let (Ending::AsPlanned(why) | Ending::NeverServed(why)) = ending;
    home.save(&About { has_ended: !has_failed, ..About::of(home) })?;
    home.save(&Lifetime { began: None, ended: Some(why), has_failed })
}

pub(crate) fn has_ended(home: &Home) -> bool {
    home.load::<Lifetime>().is_ok_and(|lifetime| lifetime.ended.is_some())
}

/// Says why the worker has ended, if it has. Fails if it has never reached a master.
pub fn report(home: &Home) -> Outcome<Option<String>> {
    match home.load::<Lifetime>()? {
        Lifetime { ended: Some(why), has_failed: true, .. } => Err(NeverServed(why))?,
        Lifetime { ended, .. } => Ok(ended.map(|why| format!("the worker has ended: {why}"))),
    }
}

/// Whether nothing is left to supervise.
pub(crate) fn is_over(home: &Home, machine: &Machine) -> bool {
    machine.role == Role::Worker && has_ended(home)
}

/// If that is so, marks the machine as down, and tells its lab.
pub(crate) fn finish(home: &Home) -> Outcome<()> {
    let Some(machine) = home.load().ok().filter(|machine| is_over(home, machine)) else { return Ok(()) };
    home.save(&Machine { is_up: false, ..machine })?;
    crate::autostart::remove(home);
    // A master that is away cannot be waited for.
    let _: Result<(), _> = renewal::renew(home, Role::Worker, &Request::default());
    Ok(())
}
