//! Runs a program in a pseudo-terminal, so that tests can type keys and inspect the screen.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Mutex};
use std::thread;

use rustix::fs::{Mode, OFlags, open};
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use super::screen::EmulatedScreen;
use super::wait::wait_for;

/// A pseudo-terminal with a program in the foreground. Dropping it kills the program.
pub(crate) struct Terminal {
    child: Child,
    keyboard: File,
    written: Arc<Mutex<Vec<u8>>>,
    /// The thread that copies the output to `written`. It exits once no process has the terminal open.
    reader: Option<thread::JoinHandle<()>>,
    size: (u16, u16),
}

impl Terminal {
    /// Starts `command` in a terminal of this size. `setsid -c` makes it the program's controlling terminal, so that
    /// Ctrl-C reaches the program.
    pub(crate) fn start(command: &Command, width: u16, height: u16) -> Terminal {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).expect("a pseudo-terminal");
        grantpt(&master).expect("it is ours");
        unlockpt(&master).expect("it is ours");
        let name = ptsname(&master, Vec::new()).expect("it has a name");
        let slave = open(name, OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty()).expect("it opens");
        tcsetwinsize(&slave, Winsize { ws_row: height, ws_col: width, ws_xpixel: 0, ws_ypixel: 0 }).expect("any size");

        let mut session = Command::new("setsid");
        session.arg("-c").arg(command.get_program()).args(command.get_args());
        for (key, value) in command.get_envs() {
            match value {
                Some(value) => session.env(key, value),
                None => session.env_remove(key),
            };
        }
        let copy = || slave.try_clone().expect("a descriptor can be copied");
        let child = session.stdin(copy()).stdout(copy()).stderr(copy()).spawn();
        let child = child.unwrap_or_else(|error| panic!("starting {session:?}: {error}"));

        let written = Arc::<Mutex<Vec<u8>>>::default();
        let reader = {
            let written = Arc::clone(&written);
            let display = master.try_clone().expect("a descriptor can be copied");
            thread::spawn(move || read(display, &written))
        };
        Terminal { child, keyboard: File::from(master), written, reader: Some(reader), size: (width, height) }
    }

    /// Types these keys.
    pub(crate) fn press(&mut self, keys: &[u8]) {
        self.keyboard.write_all(keys).expect("the terminal takes keys");
    }

    /// Sends SIGTERM to the program.
    pub(crate) fn terminate(&self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).expect("it runs");
    }

    /// Whether the terminal is in the state that a shell needs: main screen, visible cursor, line mode and echo.
    pub(crate) fn is_restored(&self) -> bool {
        let screen = self.screen();
        let modes = tcgetattr(&self.keyboard).expect("a terminal").local_modes;
        !screen.alternate && !screen.hides_cursor && modes.contains(LocalModes::ECHO | LocalModes::ICANON)
    }

    /// The current contents of the screen.
    pub(crate) fn screen(&self) -> EmulatedScreen {
        let mut screen = EmulatedScreen::new(usize::from(self.size.0), usize::from(self.size.1));
        screen.write(&self.written.lock().expect("no holder of this lock panics"));
        screen
    }

    /// Waits until the program has exited and all of its output has been read.
    pub(crate) fn wait(&mut self) -> ExitStatus {
        let status = wait_for("the program in the terminal to end", || self.child.try_wait().expect("a child"));
        if let Some(reader) = self.reader.take() {
            reader.join().expect("reading ends with the terminal");
        }
        status
    }
}

/// Reads until the last process has closed the terminal, which the reading side sees as an error.
fn read(display: OwnedFd, written: &Mutex<Vec<u8>>) {
    let mut display = File::from(display);
    let mut chunk = [0; 4096];
    while let Ok(count @ 1..) = display.read(&mut chunk) {
        written.lock().expect("no holder of this lock panics").extend_from_slice(&chunk[..count]);
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            eprintln!("--- terminal\n{}", self.screen().rows().join("\n"));
        }
    }
}
