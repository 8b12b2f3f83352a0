//! The builders of nodes: [`Master`] and [`Worker`].

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use mutirao_auth::Secret;
use mutirao_runtime::{NodeLaunch, Running, Stop};
use mutirao_service::{Context, ExecutorConfig, Failure, Redis, Service, System};
use mutirao_state_machine::{Config, WorkerConfig};
use mutirao_store::SealKey;
use mutirao_transport::{Certificates, TokenFile};
use mutirao_wire::{Address, DISCOVERY_PORT, Event, MAX_SLOTS, Role, ServiceMethod, ServiceName, ServiceOffer, Token};
use serde_json::Value;

use super::setup::{Setup, StartError, StatePlace, listen};

/// The default time for which a stopping worker may continue its running jobs.
const GRACE: Duration = Duration::from_secs(30);

/// A method of a service, as a closure.
type MethodFn = Box<dyn Fn(&Value, &Context) -> Result<Value, Failure> + Send + Sync>;

/// A service made of closures.
struct Methods(ServiceName, BTreeMap<ServiceName, MethodFn>);

impl Service for Methods {
    fn offer(&self) -> ServiceOffer {
        ServiceOffer { name: self.0.clone(), methods: self.1.keys().cloned().collect(), idempotent: Vec::new() }
    }

    fn call(&self, method: &str, params: &Value, context: &Context) -> Result<Value, Failure> {
        let method = ServiceName::new(method).and_then(|method| self.1.get(&method));
        method.ok_or_else(|| Failure::refused("there is no such method"))?(params, context)
    }
}

/// The program's callback for the events of its node.
type OnEvent = Box<dyn FnMut(&Event) + Send>;

/// The settings that both builders collect.
struct BuilderParts {
    setup: Setup,
    methods: BTreeMap<ServiceName, BTreeMap<ServiceName, MethodFn>>,
    events: OnEvent,
    /// The error from the first invalid argument.
    first_error: Option<StartError>,
}

impl BuilderParts {
    fn new(config: Config, services: ExecutorConfig) -> BuilderParts {
        BuilderParts {
            setup: Setup::new(config, services),
            methods: BTreeMap::new(),
            events: Box::new(|_| ()),
            first_error: None,
        }
    }

    /// Unwraps a parsed argument, or saves the first error to be reported when the node starts.
    fn read<T, E: Into<StartError>>(&mut self, read: Result<T, E>) -> Option<T> {
        read.map_err(|error| self.first_error.get_or_insert(error.into())).ok()
    }

    /// Opens the port, the state and the stores.
    fn open(self) -> Result<(NodeLaunch, OnEvent), StartError> {
        let BuilderParts { mut setup, methods, events, first_error } = self;
        first_error.map_or(Ok(()), Err)?;
        let methods = methods.into_iter().map(|(name, methods)| Box::new(Methods(name, methods)) as Box<dyn Service>);
        setup.services.services.extend(methods);
        setup.check()?;
        let listener = listen(setup.config.bind)?;
        Ok((setup.open_all(listener)?, events))
    }
}

/// Generates the methods that `Master` and `Worker` share.
macro_rules! builder {
    ($node:ident) => {
        impl $node {
            /// The address to listen on. Port 0 selects any free port.
            ///
            /// Without a secret or client certificates, everybody who reaches the address can use the node.
            pub fn listen(mut self, address: SocketAddr) -> $node {
                self.0.setup.config.bind = address;
                self
            }

            /// A display name, 1 to 64 bytes. Default: the first eight characters of the id.
            pub fn name(mut self, name: impl Into<String>) -> $node {
                self.0.setup.name = Some(name.into());
                self
            }

            /// The directory that holds a state directory for each node. Default: `$XDG_STATE_HOME/mutirao`, or the
            /// equivalent of this system.
            pub fn data_dir(mut self, dir: impl Into<PathBuf>) -> $node {
                self.0.setup.state = StatePlace::Under(dir.into());
                self
            }

            /// Disables persistence. The node gets a new id at each start, and its jobs are lost when it stops.
            pub fn ephemeral(mut self) -> $node {
                self.0.setup.state = StatePlace::Memory;
                self
            }

            /// Sets the cluster secret. Other nodes must know it, and clients need a token signed with it.
            pub fn secret(mut self, secret: Secret) -> $node {
                self.0.setup.security.secret = Some(secret);
                self
            }

            /// Enables authenticated encryption at rest. Unencrypted state is converted at startup.
            pub fn seal_key(mut self, key: impl Into<SealKey>) -> $node {
                self.0.setup.security.seal_key = Some(key.into());
                self
            }

            /// Serves TLS on the port. With a certificate authority, the node also connects to others with TLS and
            /// requires it from callers.
            pub fn tls(mut self, certificates: Certificates) -> $node {
                self.0.setup.security.certificates = Some(certificates);
                self
            }

            /// Shares cached results with other nodes through this server.
            pub fn redis(mut self, redis: Redis) -> $node {
                self.0.setup.redis = Some(redis);
                self
            }

            /// Offers a service.
            pub fn service(mut self, service: impl Service) -> $node {
                self.0.setup.services.services.push(Box::new(service));
                self
            }

            /// Registers a closure as a service method, such as `text.reverse`. Methods with the same name before the
            /// dot form one service. Through [`Context`], the closure can detect cancellation and stream output.
            pub fn method(
                mut self,
                target: &str,
                method: impl Fn(&Value, &Context) -> Result<Value, Failure> + Send + Sync + 'static,
            ) -> $node {
                if let Some(target) = self.0.read(target.parse::<ServiceMethod>()) {
                    self.0.methods.entry(target.service).or_default().insert(target.method, Box::new(method));
                }
                self
            }

            /// Sets a callback for events. It runs on the node's thread, so it must return quickly.
            pub fn on_event(mut self, events: impl FnMut(&Event) + Send + 'static) -> $node {
                self.0.events = Box::new(events);
                self
            }

            /// Changes any other setting.
            pub fn with(mut self, change: impl FnOnce(&mut Setup)) -> $node {
                change(&mut self.0.setup);
                self
            }

            /// Starts the node on its own thread. It runs until [`Running::stop`] is called or the result is dropped.
            pub fn start(self) -> Result<Running, StartError> {
                let (launch, events) = self.0.open()?;
                Ok(launch.start(events)?)
            }

            /// Runs the node on the current thread until Ctrl-C or a termination signal. A second signal stops it
            /// immediately.
            pub fn run(self) -> Result<Stop, StartError> {
                let (launch, mut events) = self.0.open()?;
                Ok(launch.run(&mut events)?)
            }
        }
    };
}

/// Builds a master: it accepts jobs and gives them to its workers. The defaults are those of the command line.
///
/// ```
/// # mod mutirao { pub use {mutirao_builders::*, mutirao_client::*, mutirao_service::Failure, serde_json::json}; }
/// use mutirao::Master;
///
/// # let dir = tempfile::tempdir()?;
/// # let dir = dir.path();
/// let master = Master::new().port(0).data_dir(dir).on_event(|event| println!("{}", event.detail)).start()?;
/// println!("listening on {}", master.address());
/// master.stop();
/// master.join()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "it does nothing until it is started"]
pub struct Master(BuilderParts);

builder!(Master);

impl Default for Master {
    fn default() -> Master {
        let services = ExecutorConfig { services: vec![Box::new(System::new())], ..ExecutorConfig::default() };
        Master(BuilderParts::new(Config::default(), services))
    }
}

impl Master {
    /// Creates a master on 127.0.0.1:9101. It offers only the `system` service, since its workers run the jobs.
    pub fn new() -> Master {
        Master::default()
    }

    /// The port to listen on; 0 selects any free port.
    pub fn port(mut self, port: u16) -> Master {
        self.0.setup.config.bind.set_port(port);
        self
    }

    /// Another master to connect to, as `host:port`. Repeat it for more.
    pub fn peer(mut self, address: impl Display) -> Master {
        let peer = self.0.read(Address::parse_user_input(&address.to_string()));
        self.0.setup.config.peers.extend(peer);
        self
    }
}

/// Builds a worker: it runs the jobs of one master at a time. The defaults are those of the command line.
///
/// ```
/// # mod mutirao { pub use {mutirao_builders::*, mutirao_client::*, mutirao_service::Failure, serde_json::json}; }
/// use mutirao::{Client, Failure, Master, Worker, json};
///
/// # let master = Master::new().port(0).start()?;
/// let worker = Worker::new()
///     .master(master.address())
///     .ephemeral()
///     .method("text.reverse", |params, _| {
///         let text = params.as_str().ok_or_else(|| Failure::refused("expected a text"))?;
///         Ok(json!(text.chars().rev().collect::<String>()))
///     })
///     .start()?;
/// # let mut client = Client::new(master.address())?;
/// # let job = client.submit("text.reverse", json!("abc"))?;
/// # assert_eq!(client.wait(&job)?, "cba");
/// # worker.stop();
/// # worker.join()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[must_use = "it does nothing until it is started"]
pub struct Worker(BuilderParts);

builder!(Worker);

impl Default for Worker {
    fn default() -> Worker {
        let bind = ([127, 0, 0, 1], 0).into();
        let config = Config { role: Role::Worker, worker: Some(worker_defaults()), bind, ..Config::default() };
        let mut parts = BuilderParts::new(config, ExecutorConfig::default());
        parts.setup.discovery = Some(DISCOVERY_PORT);
        Worker(parts)
    }
}

impl Worker {
    /// Creates a worker with the built-in services and one slot per core. Without [`Worker::master`], it discovers a
    /// master over UDP.
    pub fn new() -> Worker {
        Worker::default()
    }

    /// Adds a master to connect to, as `host:port`. Call it again to add fallbacks, which are tried in order.
    pub fn master(mut self, address: impl Display) -> Worker {
        let master = self.0.read(Address::parse_user_input(&address.to_string()));
        self.0.setup.discovery = None;
        self.settings().masters.extend(master);
        self
    }

    /// Number of jobs that run at the same time, 1 to 1024. Default: one for each core.
    pub fn slots(mut self, slots: u32) -> Worker {
        self.settings().slots = slots;
        self
    }

    /// Declares a resource that jobs can require, as `NAME` or `NAME=COUNT`, such as `gpu=2`. Call it for up to 32
    /// names. Counts range from 1 to 1024. A name without a count is a property that any number of jobs can require.
    pub fn has(mut self, amount: &str) -> Worker {
        let added = self.0.setup.protocols.resources.named.add(amount);
        self.0.read(added.map_err(|error| StartError::Has(error.into())));
        self
    }

    /// Sets the total memory in bytes that jobs can reserve. The default, 0, means all memory available to this
    /// process.
    pub fn memory(mut self, bytes: u64) -> Worker {
        self.0.setup.protocols.resources.memory = bytes;
        self
    }

    /// A token with the role `worker`, for a protected master. The worker then does not need the secret.
    pub fn token(mut self, token: Token) -> Worker {
        self.0.setup.security.token = Some(token);
        self.0.setup.security.token_file = None;
        self
    }

    /// Like [`Worker::token`], but reads the token from a file. When the file changes, open connections switch to the
    /// new token within a few seconds. If the file cannot be read now, starting fails with [`StartError::TokenFile`].
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Worker {
        let path = path.into();
        let follow =
            |(token, _)| TokenFile::follow(token, Some(path.clone())).map_err(|error| error.to_string().into());
        let file = self
            .0
            .read(TokenFile::read(&path).and_then(follow).map_err(|what| StartError::TokenFile(path, what.into())));
        self.0.setup.security.token = file.as_ref().map(TokenFile::token);
        self.0.setup.security.token_file = file;
        self
    }

    fn settings(&mut self) -> &mut WorkerConfig {
        self.0.setup.config.worker.get_or_insert_with(worker_defaults)
    }
}

/// The default settings of a worker.
pub fn worker_defaults() -> WorkerConfig {
    WorkerConfig { masters: Vec::new(), slots: cores(), grace: GRACE }
}

/// Number of cores that this process may use.
fn cores() -> u32 {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    u32::try_from(cores).unwrap_or(MAX_SLOTS).min(MAX_SLOTS)
}
