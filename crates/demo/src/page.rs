//! Output of `node demo --page`: the address of the dashboard, which it also opens in a browser.

use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, io, thread};

use mutirao_cli_support::ProgramName;

use crate::plan::{NodeIndex, Plan};
use crate::printer::Printer;
use crate::runner::{Item, Presenter};

pub(super) struct Page(pub(super) Printer);

impl Presenter for Page {
    fn show(&mut self, plan: &Plan, at: Duration, item: &Item) -> io::Result<()> {
        match item {
            Item::Begins { .. } | Item::Said(_) => self.0.show(plan, at, item),
            Item::Ready => {
                let address = plan.address(NodeIndex(0));
                open_browser(&format!("http://{address}/"));
                self.0.bold(&format!("\nThe dashboard is at http://{address}/"))?;
                self.0.line(&format!("In a terminal: {} top {address}", ProgramName::typed()))?;
                self.0.line("The masters get too many jobs in turn, and help each other. Ctrl-C ends all nodes.\n")
            }
            _ => Ok(()),
        }
    }
}

/// Starts the first browser that exists, if any. `BROWSER` lists commands as `PATH` does; `%s` stands for the URL.
fn open_browser(url: &str) {
    let usual = match env::consts::OS {
        "macos" => "open",
        "windows" => "cmd /C start",
        // Without a display it would start a text browser, which nobody could see.
        _ if env::var_os("DISPLAY").or(env::var_os("WAYLAND_DISPLAY")).is_none() => "",
        _ => "xdg-open",
    };
    let chosen = env::var_os("BROWSER").unwrap_or_default();
    let started = env::split_paths(&chosen).chain([usual.into()]).find_map(|path| {
        let line = path.to_str()?;
        let mut words = line.splitn(if path.is_file() { 1 } else { usize::MAX }, ' ').map(|it| it.replace("%s", url));
        let mut command = Command::new(words.next()?);
        command.args(words).args((!line.contains("%s")).then_some(url));
        // Ctrl-C must not end the browser.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
    });
    if let Some(mut browser) = started {
        thread::spawn(move || browser.wait());
    }
}
