//! Brings the members of a lab from their files to the dashboard, which answers `GET /lab`.

use std::time::Duration;
use std::{io, thread};

use crossbeam_channel::{RecvTimeoutError, bounded};
use mutirao_dashboard::Attendance;
use mutirao_http::Response;
use mutirao_state_machine::LinkId;
use mutirao_wire::{ErrorCode, ServerId};

use super::controls::Controls;
use super::reactor::Reactor;

const READ_EVERY: Duration = Duration::from_secs(2);

/// Each so many members of circles add [`READ_EVERY`] to the pause, because their files take time to read.
const MEMBERS_PER_PAUSE: usize = 5;

const MAX_WAITING: usize = 256;

impl Controls {
    /// The id of the node, unless it has ended. Waits for the next turn.
    pub fn server_id(&self) -> Option<ServerId> {
        self.0.look(|node, _| node.identity().server_id.clone())
    }

    /// Calls `read` on a new thread, every few seconds and for each request. Fails if the system has no thread.
    pub fn serve_attendance(&self, mut read: impl FnMut() -> Attendance + Send + 'static) -> io::Result<()> {
        let (sender, requests) = bounded(MAX_WAITING);
        let post = self.0.clone();
        post.run_on_loop(|reactor| reactor.web.attendance_requests = Some(sender));
        let serve = move || {
            let mut request = Err(RecvTimeoutError::Timeout);
            while request != Err(RecvTimeoutError::Disconnected) {
                let attendance = read();
                let in_circles = attendance.members.iter().filter(|member| member.circle.is_some()).count();
                post.run_on_loop(move |reactor| {
                    reactor.web.attendance = attendance;
                    if let Ok(link) = request {
                        reactor.publisher().take_attendance(link);
                    }
                });
                request = requests.recv_timeout(READ_EVERY * (1 + in_circles / MEMBERS_PER_PAUSE) as u32);
            }
        };
        thread::Builder::new().name("attendance".into()).spawn(serve).map(drop)
    }
}

impl Reactor {
    pub(super) fn ask_for_attendance(&mut self, link: LinkId) {
        let refusal = match self.web.attendance_requests.as_ref().map(|requests| requests.try_send(link)) {
            Some(Ok(())) => return,
            Some(Err(_)) => Response::error(ErrorCode::Busy, "too many requests wait; try again"),
            None => Response::error(ErrorCode::WrongState, "only a master that `node up` has started has a lab"),
        };
        self.http().respond(link, refusal);
    }
}
