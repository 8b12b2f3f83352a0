//! One copy of the checked program, with everything that it starts. It ends with the checker, even if that is killed.

use std::io::{self, PipeWriter, Read};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_process::tree::{self, ProcessTree, TreeOptions};

use super::command::in_shell;

const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Dropping it kills the processes, as `kill -9` does, and waits until they have ended.
pub(super) struct NodeProcess {
    tree: ProcessTree,
    started: Instant,
    /// How the program has ended. It is set after the last line of output.
    exit: Arc<OnceLock<String>>,
    /// Keeps standard input open and silent, as in a terminal, for programs that wait for commands there.
    _input: PipeWriter,
}

impl NodeProcess {
    /// Runs `line` in a shell. `log` gets its standard output and error, in pieces of any size.
    pub(super) fn start(line: &str, data_dir: &Path, log: impl Fn(&str) + Send + 'static) -> io::Result<NodeProcess> {
        let mut command = in_shell(line);
        // Python would keep its output in a buffer, which is lost when it is killed.
        command.env("PYTHONUNBUFFERED", "1").env("NODE_DATA_DIR", data_dir);
        let (input_reader, input) = tree::pipe()?;
        let (mut output, writer) = tree::pipe()?;
        let streams = [Some(input_reader.into()), Some(writer.try_clone()?.into()), Some(writer.into())];
        let (tree, waiter) = ProcessTree::spawn(&command, streams, TreeOptions::with_grace(Duration::ZERO))?;
        let reader = thread::Builder::new().name("output".to_owned()).spawn(move || {
            let mut buffer = [0; 8192];
            while let Ok(count @ 1..) = output.read(&mut buffer) {
                log(&String::from_utf8_lossy(&buffer[..count]));
            }
        })?;
        let exit = Arc::<OnceLock<String>>::default();
        let result = Arc::clone(&exit);
        thread::Builder::new().name("waiter".to_owned()).spawn(move || {
            let status = match waiter.wait() {
                Ok(end) => end.status.map_or_else(|| "?".to_owned(), |status| status.to_string()),
                Err(error) => error.to_string(),
            };
            let _ = reader.join();
            result.get_or_init(|| status);
        })?;
        Ok(NodeProcess { tree, started: Instant::now(), exit, _input: input })
    }

    pub(super) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    /// Describes how the program has ended, or returns `None` while it runs.
    pub(super) fn exit(&self) -> Option<&str> {
        self.exit.get().map(String::as_str)
    }

    pub(super) fn suspend(&self, is_suspended: bool) {
        self.tree.suspend(is_suspended);
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.tree.stop(Duration::ZERO);
        self.tree.wait(KILL_TIMEOUT);
    }
}
