//! The output of `mutirao demo --page`, which prints the dashboard's address and opens it in a browser.

use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, io, thread};

use mutirao_cli_support::ProgramName;

use crate::plan::{ClusterPlan, NodeIndex};
use crate::printer::Printer;
use crate::runner::{OutputItem, Presenter};

pub(super) struct DashboardPresenter(pub(super) Printer);

impl Presenter for DashboardPresenter {
    fn show(&mut self, plan: &ClusterPlan, at: Duration, item: &OutputItem) -> io::Result<()> {
        match item {
            OutputItem::Starting { .. } | OutputItem::Message(_) => self.0.show(plan, at, item),
            OutputItem::Ready => {
                let address = plan.address(NodeIndex(0));
                open_browser(&format!("http://{address}/"));
                self.0.bold(&format!("\nThe dashboard is at http://{address}/"))?;
                self.0.line(&format!("In a terminal: {} top {address}", ProgramName::invocation()))?;
                self.0.line("The masters are overloaded in turn, and help each other. Ctrl-C stops all nodes.\n")
            }
            _ => Ok(()),
        }
    }
}

/// Opens `url` in the first available browser, if any. `BROWSER` is a `PATH`-style list of commands, in which `%s`
/// stands for the URL.
fn open_browser(url: &str) {
    let default_opener = match env::consts::OS {
        "macos" => "open",
        "windows" => "cmd /C start",
        // Without a display, `xdg-open` would start a text browser that nobody could see.
        _ if env::var_os("DISPLAY").or(env::var_os("WAYLAND_DISPLAY")).is_none() => "",
        _ => "xdg-open",
    };
    let chosen = env::var_os("BROWSER").unwrap_or_default();
    let started = env::split_paths(&chosen).chain([default_opener.into()]).find_map(|path| {
        let line = path.to_str()?;
        let mut words = line.splitn(if path.is_file() { 1 } else { usize::MAX }, ' ').map(|it| it.replace("%s", url));
        let mut command = Command::new(words.next()?);
        command.args(words).args((!line.contains("%s")).then_some(url));
        // Use a separate process group so that Ctrl-C does not kill the browser.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()
    });
    if let Some(mut browser) = started {
        thread::spawn(move || browser.wait());
    }
}
