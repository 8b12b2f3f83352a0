//! All that a node starts with. [`Settings`] is published and cannot grow, so other settings stand beside it, by
//! subject.

use std::thread;

use mutirao_loans::course;
use mutirao_loans::slots::SlotConfig;
use mutirao_state_machine::Lineage;
use mutirao_store::Dir;
use mutirao_wire::Address;

use crate::event_loop::reactor::Reactor;
use crate::work::instances::Launcher;
use crate::{Listener, NeighbourLogin, Reporting, RunError, Running, Security, Settings, Stop, Watcher};

/// What a node keeps, and where. By default nothing survives the process.
#[derive(Clone, Debug)]
pub struct Storage {
    pub(crate) dir: Option<Dir>,
    pub(crate) copies: u32,
    pub(crate) max_file_bytes: u64,
    pub(crate) max_cache_bytes: u64,
    pub(crate) is_sealed: bool,
    pub(crate) lineage: Lineage,
}

impl Default for Storage {
    fn default() -> Storage {
        Storage {
            dir: None,
            copies: 1,
            max_file_bytes: crate::files::DEFAULT_MAX_BYTES,
            max_cache_bytes: crate::files::DEFAULT_CACHE_BYTES,
            is_sealed: false,
            lineage: Lineage::default(),
        }
    }
}

impl Storage {
    /// The state directory. `None`: nothing is stored.
    pub fn dir(self, dir: Option<Dir>) -> Storage {
        Storage { dir, ..self }
    }

    /// What the job store has found out about restores of the state directory.
    pub fn lineage(self, lineage: Lineage) -> Storage {
        Storage { lineage, ..self }
    }

    /// How many masters store a job that does not say so itself: 1 or 2. Default 1.
    pub fn copies(self, copies: u32) -> Storage {
        Storage { copies, ..self }
    }

    /// The size of the largest file of a job that a master takes. Default 1 GiB.
    pub fn max_file_bytes(self, max_file_bytes: u64) -> Storage {
        Storage { max_file_bytes, ..self }
    }

    /// How many bytes of inputs a worker keeps for later jobs. 0 keeps none. Default 10 GiB.
    pub fn max_cache_bytes(self, max_cache_bytes: u64) -> Storage {
        Storage { max_cache_bytes, ..self }
    }

    /// Whether the files of jobs are encrypted even without a state directory, which has its own key.
    pub fn sealed(self, is_sealed: bool) -> Storage {
        Storage { is_sealed, ..self }
    }
}

/// How a node speaks to others, beside its own protocol over TCP.
#[derive(Clone, Debug, Default)]
pub struct Protocols {
    pub(crate) no_udp: bool,
    pub(crate) course: course::Settings,
    pub(crate) reporting: Reporting,
    pub(crate) slots: SlotConfig,
    pub(crate) neighbour_logins: Vec<NeighbourLogin>,
    /// What a worker tells its master that it has. A memory of 0 stands for all that the process may use.
    pub stock: mutirao_wire::needs::Stock,
    /// Whether the node belongs to a lab, where each person has their own names of batches.
    pub is_lab: bool,
    /// The tag of the node. An empty one removes that of an earlier start, and `None` leaves it.
    pub tag: Option<String>,
    /// When a worker may be lent. `None`: always.
    pub terms: Option<crate::terms::Terms>,
    /// The master that a worker calls when nobody answers its discovery.
    pub fallback: Option<Address>,
    /// The longest time that a job may take to stop on a worker. `None` for the default.
    pub max_stop_within: Option<std::time::Duration>,
    /// The port on which a worker forwards inputs to others, or 0 for any. `None` turns forwarding off.
    pub forward_port: Option<u16>,
}

impl Protocols {
    /// Whether a master opens no UDP port for gossip.
    pub fn set_no_udp(&mut self, no_udp: bool) {
        self.no_udp = no_udp;
    }

    /// Who is who in generation 2026/2.
    pub fn set_course(&mut self, course: course::Settings) {
        self.course = course;
    }

    /// The nodes that are known to speak generation 2026/2.
    pub fn set_speakers(&mut self, speakers: Vec<Address>) {
        self.course.speakers = speakers;
    }

    /// How a master lends and borrows slots.
    pub fn set_slots(&mut self, slots: SlotConfig) {
        self.slots = slots;
    }

    /// How a master calls the neighbours of [`Protocols::set_slots`]. Each of them needs a login.
    pub fn set_neighbour_logins(&mut self, logins: Vec<NeighbourLogin>) {
        self.neighbour_logins = logins;
    }

    /// The form of reports to the supervisor.
    pub fn set_reporting(&mut self, reporting: Reporting) {
        self.reporting = reporting;
    }
}

/// A node that is ready to start.
#[must_use = "it does nothing until it is started"]
pub struct Launch {
    /// The published settings.
    pub settings: Settings,
    pub(crate) listener: Listener,
    pub(crate) security: Security,
    pub(crate) storage: Storage,
    pub(crate) protocols: Protocols,
    pub(crate) launcher: Option<Launcher>,
}

impl Launch {
    /// A node that everybody may use, with the default storage and protocols.
    pub fn new(listener: Listener, settings: Settings) -> Launch {
        Launch {
            settings,
            listener,
            security: Security::default(),
            storage: Storage::default(),
            protocols: Protocols::default(),
            launcher: None,
        }
    }

    /// Who may use the node.
    pub fn security(self, security: Security) -> Launch {
        Launch { security, ..self }
    }

    /// What the node keeps.
    pub fn storage(self, storage: Storage) -> Launch {
        Launch { storage, ..self }
    }

    /// How the node speaks to others.
    pub fn protocols(self, protocols: Protocols) -> Launch {
        Launch { protocols, ..self }
    }

    /// How a worker starts the instances of apps. Without it, the worker gets none. Only the command line has a
    /// launcher, because the guard of an instance is a second process of that program.
    pub fn launcher(self, launcher: Launcher) -> Launch {
        Launch { launcher: Some(launcher), ..self }
    }

    /// As [`crate::run`].
    pub fn run(self, watcher: &mut dyn Watcher) -> Result<Stop, RunError> {
        let mut reactor = Reactor::new(self)?;
        reactor.poller.watch_signals()?;
        reactor.run(watcher)
    }

    /// As [`crate::start`].
    pub fn start(self, mut watcher: impl Watcher + Send + 'static) -> Result<Running, RunError> {
        let address = self.listener.local_addr();
        let reactor = Reactor::new(self)?;
        let stopper = reactor.stopper();
        let post = reactor.scheduler.post.clone();
        let thread = thread::Builder::new().name("node".into()).spawn(move || reactor.run(&mut watcher))?;
        Ok(Running { address, stopper, post, thread: Some(thread) })
    }
}
