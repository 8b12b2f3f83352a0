//! A background thread that measures a worker's GPUs and passes the results to the core, so that the event loop never
//! waits for the vendor's tool.

use std::time::{Duration, Instant};
use std::{io, thread};

use crossbeam_channel::{RecvTimeoutError, Sender, unbounded};
use mutirao_core::{CoreInput, WorkerAdjustment};
use mutirao_service::gpus::{GpuMeasurement, GpuMeter, GpuOffer};
use mutirao_wire::gpus::Gpu;

use crate::event_loop::mailbox::MailboxSender;

/// How long a measurement may take before the tool counts as hanging. A later answer is still used.
const PATIENCE: Duration = Duration::from_secs(4);
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(15);
/// The pause is this many times as long as the measurement, because without persistence mode each one starts the driver.
const PAUSE_FACTOR: u32 = 5;

/// A handle for the thread, which starts with the first offer. Dropping it stops the thread.
#[derive(Default)]
pub(crate) struct GpuMonitor(Option<Sender<Option<GpuOffer>>>);

impl GpuMonitor {
    /// Sets the cards to measure, or none. Fails if the thread cannot be started.
    pub(crate) fn set_offer(&mut self, offer: Option<GpuOffer>, mailbox: &MailboxSender) -> io::Result<()> {
        if let Some(offers) = &self.0 {
            return offers.send(offer).map_err(io::Error::other);
        }
        let Some(first) = &offer else { return Ok(()) };
        report(mailbox, GpuMeter::before_measurement(first));
        let (offers, changes) = unbounded();
        let mailbox = mailbox.clone();
        thread::Builder::new().name("gpus".into()).spawn(move || {
            let mut offer = offer;
            let mut meter = GpuMeter::default();
            let mut logged = Vec::new();
            loop {
                let started = Instant::now();
                let measured = offer.as_ref().map(|offer| meter.measure(offer, PATIENCE)).unwrap_or_default();
                log_new_problems(&measured, &mut logged);
                // Drop the measurement if the owner has changed the offer meanwhile.
                if changes.is_empty() {
                    measured.apply_to_jobs();
                    report(&mailbox, measured.gpus);
                }
                match changes.recv_timeout((started.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE)) {
                    Ok(next) => offer = next,
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        })?;
        self.0 = Some(offers);
        Ok(())
    }
}

fn report(mailbox: &MailboxSender, gpus: Vec<Gpu>) {
    let input = CoreInput::Adjust(Box::new(WorkerAdjustment::Gpus(gpus)));
    mailbox.run_on_loop(|reactor| reactor.pass_core_input(input));
}

/// Logs each problem once while it lasts.
fn log_new_problems(measured: &GpuMeasurement, logged: &mut Vec<String>) {
    let current = Vec::from_iter(measured.error.iter().map(ToString::to_string).chain(measured.notes.iter().cloned()));
    for problem in current.iter().filter(|problem| !logged.contains(problem)) {
        log::info!(target: crate::LOG, "GPUs: {problem}");
    }
    *logged = current;
}
