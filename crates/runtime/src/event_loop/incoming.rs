//! Passes messages from other threads and datagrams from other machines to the core.

use mutirao_state_machine::Input;

use super::mailbox::Note;
use super::reactor::Reactor;
use crate::limits::{HIGH_WATER, LOW_WATER, NOTES_PER_TURN};

impl Reactor {
    /// Passes the waiting messages of the mailbox to the core, up to a limit.
    pub(crate) fn read_mailbox(&mut self) {
        for _ in 0..self.mailbox.take_stops() {
            self.stop(true);
        }
        self.run_output.begin(self.congested);
        while let Some(input) = self.run_output.next() {
            self.pass_input(input);
        }
        for _ in 0..NOTES_PER_TURN {
            let Some(note) = self.mailbox.take() else { break };
            match note {
                Note::Input(input) => match self.keep_outputs(input).and_then(|input| self.run_output.admit(input)) {
                    Some(input @ Input::Finished { .. }) => self.pass_in_burst(input),
                    Some(input) => self.pass_input(input),
                    None => {}
                },
                Note::Continue(continuation) => {
                    self.end_burst();
                    self.worked = true;
                    (continuation.0)(self);
                }
                Note::Resolved { name, found } => {
                    self.dial(|dialer, context| dialer.resolved(&name, &found, context));
                }
            }
        }
        self.end_burst();
    }

    /// Checks whether the connections that carry printed output keep up. A worker holds output back if the link to
    /// its master is congested. A master tells its core about slow readers, so that the workers pause the jobs.
    pub(crate) fn check_printing(&mut self) {
        let (connections, mut congested, mut news) = (&mut self.connections, false, Vec::new());
        self.printing.retain(|slot| {
            let Some(connection) = connections.get(*slot) else { return false };
            let pending = connection.out.pending();
            if connection.outbound.is_some() {
                congested |= connection.prints && pending > HIGH_WATER;
            } else {
                let slow = pending > if connection.slow { LOW_WATER } else { HIGH_WATER };
                if std::mem::replace(&mut connection.slow, slow) != slow {
                    news.push(Input::Reader { link: connection.link, slow });
                }
            }
            connection.prints
        });
        self.congested = congested;
        news.into_iter().for_each(|input| self.pass_input(input));
    }

    /// Passes received datagrams to the core, up to a limit.
    pub(crate) fn receive_datagrams(&mut self) {
        let Some(udp) = &mut self.udp else { return };
        let mut datagrams = Vec::new();
        self.udp_more = udp.receive(self.now, &mut datagrams);
        for (from, datagram) in datagrams {
            self.pass_input(Input::Datagram { from, datagram });
        }
    }
}
