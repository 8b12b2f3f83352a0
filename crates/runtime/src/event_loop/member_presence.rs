//! Periodically reads the list of a lab's members from the lab directory, and passes it to the dashboard, which answers
//! `GET /lab`.

use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{RecvTimeoutError, bounded};
use mutirao_dashboard::LabPresence;
use mutirao_http::Response;
use mutirao_state_machine::LinkId;
use mutirao_wire::{ErrorCode, ServerId};

use super::controls::NodeControls;
use super::reactor::Reactor;

const READ_INTERVAL: Duration = Duration::from_secs(2);

/// The time between reads grows by [`READ_INTERVAL`] for every this many members that belong to a circle of labs,
/// because their files take time to read.
const MEMBERS_PER_INTERVAL: usize = 5;

const MAX_WAITING: usize = 256;

impl NodeControls {
    /// The node's id, or `None` if it has stopped. Blocks until the next loop iteration.
    pub fn server_id(&self) -> Option<ServerId> {
        self.0.inspect(|node, _| node.identity().server_id.clone())
    }

    /// Starts a thread that loads the lab's members by calling `read`, every few seconds and for each `GET /lab`
    /// request. Fails if the thread cannot be started.
    pub fn serve_presence(&self, mut read: impl FnMut() -> LabPresence + Send + 'static) -> io::Result<()> {
        let (sender, requests) = bounded(MAX_WAITING);
        let mailbox = self.0.clone();
        mailbox.run_on_loop(|reactor| reactor.web.presence_requests = Some(sender));
        let serve = move || {
            let mut request = Err(RecvTimeoutError::Timeout);
            while request != Err(RecvTimeoutError::Disconnected) {
                let presence = read();
                let in_circles = presence.members.iter().filter(|member| member.circle.is_some()).count();
                mailbox.run_on_loop(move |reactor| {
                    reactor.web.presence = presence;
                    if let Ok(link) = request {
                        reactor.publisher().request_presence(link);
                    }
                });
                request = requests.recv_timeout(READ_INTERVAL * (1 + in_circles / MEMBERS_PER_INTERVAL) as u32);
            }
        };
        thread::Builder::new().name("attendance".into()).spawn(serve).map(drop)
    }
}

impl Reactor {
    pub(super) fn request_presence(&mut self, link: LinkId) {
        let refusal = match self.web.presence_requests.as_ref().map(|requests| requests.try_send(link)) {
            Some(Ok(())) => return,
            Some(Err(_)) => Response::error(ErrorCode::Busy, "too many requests are waiting; try again"),
            None => Response::error(
                ErrorCode::WrongState,
                "this master has no lab, because it was not started with `mutirao up`",
            ),
        };
        self.http().respond(link, refusal);
    }
}
