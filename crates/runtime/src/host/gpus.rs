//! A background thread that measures a worker's GPUs and passes the results to the core, so that the event loop never
//! waits for the vendor's tool.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, mem, thread};

use crossbeam_channel::{RecvTimeoutError, Sender, unbounded};
use mutirao_core::{Input, WorkerAdjustment};
use mutirao_service::gpus::{GpuMeasurement, GpuMeter, GpuOffer, GpuToolError, KNOWN_CARDS_FILE};
use mutirao_wire::gpus::Gpu;

use crate::event_loop::mailbox::MailboxSender;

/// How long declared cards and changes of the offer wait for a measurement. A later answer is still used.
const PATIENCE: Duration = Duration::from_secs(4);
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// The pause is this many times as long as the measurement, because without persistence mode each one starts the driver.
const PAUSE_FACTOR: u32 = 5;

/// A handle for the thread, which starts with the first offer. Dropping it stops the thread.
#[derive(Default)]
pub(crate) struct GpuMonitor {
    offers: Option<Sender<Option<GpuOffer>>>,
    /// The file in which the cards are remembered.
    known_cards: Option<PathBuf>,
}

impl GpuMonitor {
    /// A monitor that remembers the cards beside this state directory, if the node has one.
    pub(crate) fn remembering(state_dir: Option<&Path>) -> GpuMonitor {
        GpuMonitor { offers: None, known_cards: state_dir.and_then(Path::parent).map(|dir| dir.join(KNOWN_CARDS_FILE)) }
    }

    /// Sets the cards to measure, or none. Fails if the thread cannot be started.
    pub(crate) fn set_offer(&mut self, offer: Option<GpuOffer>, mailbox: &MailboxSender) -> io::Result<()> {
        if let Some(offers) = &self.offers {
            offer.clone().unwrap_or_default().apply_to_programs();
            return offers.send(offer).map_err(io::Error::other);
        }
        let Some(first) = &offer else { return Ok(()) };
        first.apply_to_programs();
        report(mailbox, GpuMeter::before_measurement(first));
        let (offers, changes) = unbounded();
        let mailbox = mailbox.clone();
        let known_cards = self.known_cards.clone();
        thread::Builder::new().name("gpus".into()).spawn(move || {
            let mut offer = offer;
            let mut meter = known_cards.map(GpuMeter::remembering).unwrap_or_default();
            let mut logged = Vec::new();
            let mut pace = MeasurementPace::default();
            loop {
                let started = Instant::now();
                let measured = offer.as_ref().map(|offer| meter.measure(offer, PATIENCE)).unwrap_or_default();
                let is_pending = measured.error == Some(GpuToolError::Pending);
                if !is_pending {
                    log_new_problems(&measured, &mut logged);
                }
                // Drop the measurement if the owner has changed the offer meanwhile.
                if changes.is_empty() && pace.should_report(is_pending) {
                    measured.apply_to_jobs();
                    report(&mailbox, measured.gpus);
                }
                match changes.recv_timeout(pace.pause(started.elapsed(), is_pending)) {
                    Ok(next) => {
                        offer = next;
                        pace.has_reported = false;
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        })?;
        self.offers = Some(offers);
        Ok(())
    }
}

/// Decides when to measure and to report, so that a slow tool's answer is used as soon as it arrives.
#[derive(Default)]
struct MeasurementPace {
    /// How long the measurement in progress has taken.
    waited: Duration,
    /// Whether the core has had a report about the current offer.
    has_reported: bool,
}

impl MeasurementPace {
    /// While the tool is still running, the last report stands.
    fn should_report(&mut self, is_pending: bool) -> bool {
        !mem::replace(&mut self.has_reported, true) || !is_pending
    }

    fn pause(&mut self, waited: Duration, is_pending: bool) -> Duration {
        self.waited += waited;
        if is_pending {
            Duration::ZERO
        } else {
            (mem::take(&mut self.waited) * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)
        }
    }
}

fn report(mailbox: &MailboxSender, gpus: Vec<Gpu>) {
    mailbox.notify_core(Input::Adjust(Box::new(WorkerAdjustment::Gpus(gpus))));
}

/// Logs each problem once while it lasts.
fn log_new_problems(measured: &GpuMeasurement, logged: &mut Vec<String>) {
    let remarks = measured.warnings.iter().chain(&measured.notes).cloned();
    let current = Vec::from_iter(measured.error.iter().map(ToString::to_string).chain(remarks));
    for problem in current.iter().filter(|problem| !logged.contains(problem)) {
        log::info!(target: crate::LOG, "GPUs: {problem}");
    }
    *logged = current;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_tool_is_awaited_without_a_pause_and_reported_only_at_first() {
        let mut pace = MeasurementPace::default();
        let mut step = |waited, is_pending| (pace.should_report(is_pending), pace.pause(waited, is_pending));
        assert_eq!(step(PATIENCE, true), (true, Duration::ZERO));
        assert_eq!(step(PATIENCE, true), (false, Duration::ZERO));
        assert_eq!(step(Duration::ZERO, false), (true, MAX_PAUSE));
        assert_eq!(step(Duration::ZERO, false), (true, MIN_PAUSE));
    }
}
