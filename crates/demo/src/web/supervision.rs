//! Orchestrates the startup, rolling restart and shutdown of the web servers and the proxy.
//!
//! Each procedure blocks only in [`WebCluster::wait_until`], which keeps supervising all processes and handling
//! signals.
//!
//! The servers and the proxy are the cluster's *members*.

use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use mutirao_cli_support::exit;
use mutirao_cli_support::interrupts::interrupts;
use mutirao_client::connection::Connection;
use mutirao_runtime::Listener;
use mutirao_wire::Address;
use serde_json::{Value, json};

use super::{WebOptions, member::WebMember, output::MergedOutput, url};

const TICK: Duration = Duration::from_millis(25);

/// The reason why a startup, restart or shutdown was aborted.
pub(super) enum WebClusterError {
    Interrupted,
    Failed(String),
}

impl<E: std::error::Error> From<E> for WebClusterError {
    fn from(error: E) -> WebClusterError {
        WebClusterError::Failed(error.to_string())
    }
}

struct WebCluster<'a> {
    options: &'a WebOptions,
    output: &'a MergedOutput,
    signals: Receiver<()>,
    /// The proxy, followed by the servers and, during some rolling restarts, a spare server.
    members: Vec<WebMember<'a>>,
}

/// Runs the cluster until it is told to stop, and returns the exit code. No process is left afterwards.
pub(super) fn run(options: &WebOptions, output: &MergedOutput) -> Result<u8, WebClusterError> {
    let hangup = Arc::new(AtomicBool::new(false));
    #[cfg(unix)]
    signal_hook::flag::register(signal_hook::consts::SIGHUP, Arc::clone(&hangup))?;
    let mut cluster = WebCluster { options, output, signals: interrupts(false)?, members: vec![options.proxy()?] };
    for (number, port) in (1..).zip(options.ports()) {
        cluster.members.push(options.server(number, port)?);
    }
    if let Err(failed @ WebClusterError::Failed(_)) = cluster.serve(&hangup) {
        // Ignore interruptions here, which only cut the grace period short.
        let _: Result<(), WebClusterError> = cluster.stop(0..cluster.members.len());
        return Err(failed);
    }
    output.announce("stopping after the running requests; Ctrl-C stops at once");
    cluster.stop(0..1)?;
    cluster.stop(1..cluster.members.len())?;
    Ok(exit::OK)
}

impl WebCluster<'_> {
    fn serve(&mut self, hangup: &AtomicBool) -> Result<(), WebClusterError> {
        let had_terminal = has_terminal();
        self.start(1..self.members.len())?;
        self.start(0..1)?;
        (1..self.members.len()).try_for_each(|index| self.await_active(index))?;
        let page = url(self.options.proxy_port);
        let id = std::process::id();
        self.output.announce(format!("ready at {page}/ (Ctrl-C stops; kill -HUP {id} restarts the servers in turn)"));
        loop {
            self.wait_until(Duration::MAX, |_| hangup.swap(false, Relaxed))?;
            // SIGHUP asks for a rolling restart, unless it was sent because the terminal was closed.
            if had_terminal && !has_terminal() {
                return Ok(());
            }
            match self.rolling_restart() {
                Ok(()) => self.output.announce("rolling restart finished"),
                Err(WebClusterError::Failed(why)) => self.output.announce(format!("rolling restart halted: {why}")),
                interrupted => return interrupted,
            }
        }
    }

    fn rolling_restart(&mut self) -> Result<(), WebClusterError> {
        self.output.announce("rolling restart begins");
        let spare = usize::from(self.options.nodes) + 1;
        let mut order: Vec<usize> = (1..spare).collect();
        // Restart unhealthy servers first. If the new version is broken, repeating the restart then stops at a server
        // that is already down, instead of taking down a healthy one.
        order.sort_by_key(|index| self.members[*index].is_healthy());
        for index in order {
            let status = self.status()?;
            if (1..self.members.len()).filter(|other| self.is_active(*other, &status)).eq([index]) {
                self.remove_spare(spare)?;
                let port = Listener::bind((Ipv4Addr::LOCALHOST, 0).into())?.local_addr().port();
                self.members.push(self.options.server(spare, port)?);
                self.start(spare..spare + 1)?;
                self.update_backend("add", spare)?;
                self.await_active(spare)?;
            }
            let was_listed = self.drain(index)?;
            self.stop(index..index + 1)?;
            let started = self.start(index..index + 1);
            // Re-add the server even after a failure, so that the proxy uses it as soon as it recovers.
            if was_listed {
                self.update_backend("add", index)?;
            }
            started?;
            if was_listed {
                self.await_active(index)?;
            }
        }
        self.remove_spare(spare)
    }

    fn remove_spare(&mut self, index: usize) -> Result<(), WebClusterError> {
        if index < self.members.len() {
            if self.drain(index)? {
                self.update_backend("remove", index)?;
            }
            self.stop(index..index + 1)?;
            self.members.pop();
        }
        Ok(())
    }

    /// Starts these members and waits until they are healthy.
    fn start(&mut self, range: Range<usize>) -> Result<(), WebClusterError> {
        self.members[range.clone()].iter_mut().for_each(WebMember::start);
        let failure = |it: &Self| it.members[range.clone()].iter().find_map(|member| member.failure.clone());
        let healthy = |it: &Self| it.members[range.clone()].iter().all(WebMember::is_healthy);
        self.wait_until(Duration::MAX, |it| healthy(it) || failure(it).is_some())?;
        failure(self).map_or(Ok(()), |why| Err(WebClusterError::Failed(why)))
    }

    fn stop(&mut self, range: Range<usize>) -> Result<(), WebClusterError> {
        self.members[range.clone()].iter_mut().for_each(WebMember::stop);
        self.wait_until(Duration::MAX, |it| !it.members[range.clone()].iter().any(WebMember::is_running)).map(drop)
    }

    /// Takes a server out of rotation and waits for its requests to finish. Returns false if it was already out of
    /// rotation.
    fn drain(&mut self, index: usize) -> Result<bool, WebClusterError> {
        let name = self.members[index].name().to_owned();
        let url = url(self.members[index].port);
        let was_listed = self.status()?["node_stats"][&url]["state"].as_str().is_some_and(|state| state != "draining");
        if was_listed {
            self.update_backend("drain", index)?;
        }
        self.output.announce(format!("draining {name}"));
        let is_idle = |status: Value| status["node_stats"][&url]["connections"].as_u64().unwrap_or(0) == 0;
        if !self.wait_until(self.options.grace.0, |it| it.status().is_ok_and(is_idle))? {
            self.output.announce(format!("{name} still has connections after --grace {}", self.options.grace));
        }
        Ok(was_listed)
    }

    fn await_active(&mut self, index: usize) -> Result<(), WebClusterError> {
        let limit = self.options.start_timeout.0 + 3 * self.options.health_interval.0;
        match self.wait_until(limit, |it| it.status().is_ok_and(|status| it.is_active(index, &status)))? {
            true => Ok(()),
            false => Err(WebClusterError::Failed(format!(
                "{} did not pass the proxy's health check",
                self.members[index].name()
            ))),
        }
    }

    fn is_active(&self, index: usize, status: &Value) -> bool {
        let member = &self.members[index];
        member.is_healthy()
            && status["active_nodes"].as_array().is_some_and(|all| all.contains(&url(member.port).into()))
    }

    fn status(&self) -> Result<Value, WebClusterError> {
        Ok(self.proxy().get("/proxy/status")?)
    }

    fn update_backend(&self, action: &str, index: usize) -> Result<Value, WebClusterError> {
        Ok(self.proxy().post("/proxy/backends", &json!({"action": action, "url": url(self.members[index].port)}))?)
    }

    fn proxy(&self) -> Connection {
        Connection::new(Address::of((Ipv4Addr::LOCALHOST, self.options.proxy_port).into()), Duration::from_secs(5))
    }

    /// Supervises all members until the condition holds. Returns false on timeout.
    fn wait_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> Result<bool, WebClusterError> {
        let started_at = Instant::now();
        loop {
            for member in &mut self.members {
                member.tick(Instant::now(), self.output);
            }
            let holds = condition(self);
            if holds || started_at.elapsed() > limit {
                return Ok(holds);
            }
            if self.signals.recv_timeout(TICK).is_ok() {
                return Err(WebClusterError::Interrupted);
            }
        }
    }
}

fn has_terminal() -> bool {
    std::io::IsTerminal::is_terminal(&std::io::stdin())
}
