//! `kat-agent top` in a real terminal: a shell in a tmux server of the test's own.

use std::fs;
use std::process::Command;

use rustix::process::{Pid, Signal, kill_process};

use crate::support::network::PROGRAMS;
use crate::support::process::{Folder, Process};
use crate::support::server::{Server, connect};
use crate::support::skip::skip;
use crate::support::wait::{block_on, until};

/// Whether the alternate screen is on, the cursor is visible, and lines wrap.
const MODES: &str = "#{alternate_on}#{cursor_flag}#{wrap_flag}";

/// A terminal of 80 × 24, in which `sh top` runs the command and writes its process id to `pid`.
struct Tmux {
    _server: Process,
    folder: Folder,
}

impl Tmux {
    fn start(member: &Server) -> Option<Tmux> {
        let folder = Folder::new();
        if tmux(&folder).arg("-V").output().is_err() {
            skip("tmux is not installed");
            return None;
        }
        let (program, endpoint) = (env!("CARGO_BIN_EXE_kat-agent"), member.endpoint());
        let script = format!("echo $$ >pid; exec '{program}' top --endpoints {endpoint}");
        fs::write(folder.path("top"), script).unwrap();
        let server = Process::start(tmux(&folder).arg("-D"), folder.path("tmux.log"));
        let session = ["-N", "new", "-d", "-x80", "-y24", "env", "PS1=ready:", "sh"];
        until("tmux", || {
            tmux(&folder).args(session).output().ok().filter(|it| it.status.success())
        });
        let terminal = Tmux { _server: server, folder };
        terminal.shows("ready:");
        Some(terminal)
    }

    fn run(&self, arguments: &[&str]) -> String {
        let output = tmux(&self.folder).args(arguments).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn press(&self, keys: &[&str], expected: &str) {
        self.run(&[&["send-keys"], keys].concat());
        self.shows(expected);
    }

    fn shows(&self, text: &str) {
        self.wait(text, |lines| lines.iter().any(|line| line.contains(text)));
    }

    fn wait(&self, what: &str, holds: impl Fn(&[&str]) -> bool) {
        let screen = || self.run(&["capture-pane", "-p"]);
        until(what, || holds(&Vec::from_iter(screen().lines())).then_some(()));
    }

    /// The modes of the screen and of the terminal device.
    fn modes(&self) -> (String, Vec<u8>) {
        let device = self.run(&["display", "-p", "#{pane_tty}"]);
        let stty = Command::new("stty").args(["-g", "-F", device.trim()]).output().unwrap();
        assert!(stty.status.success(), "{stty:?}");
        (self.run(&["display", "-p", MODES]), stty.stdout)
    }
}

fn tmux(folder: &Folder) -> Command {
    let mut command = folder.command("tmux");
    command.envs([("PATH", PROGRAMS), ("LANG", "C.UTF-8")]);
    command.args(["-f", "/dev/null", "-S"]).arg(folder.path("tmux"));
    command
}

#[test]
fn top_fits_its_terminal_and_follows_the_keys() {
    let server = Server::kat();
    let Some(terminal) = Tmux::start(&server) else { return };
    block_on(async {
        let mut client = connect(&server.endpoint()).await;
        for at in 0..40 {
            client.put(format!("/light{at}/key"), "", None).await.unwrap();
        }
        for _ in 0..20 {
            let key = format!("/{}heavy/key", "注文".repeat(9));
            client.put(key, vec![0; 100_000], None).await.unwrap();
        }
    });
    terminal.press(&["sh top", "Enter"], "[1 prefix]");
    for (width, height, first) in [(80, 24, 3), (30, 6, 2), (132, 40, 3)] {
        terminal.run(&["resize-window", &format!("-x{width}"), &format!("-y{height}")]);
        terminal.wait("the title, the heaviest row and the keys", |lines| {
            lines[0].starts_with("Asked")
                && ["heavy/", "%"].iter().all(|part| lines[first].contains(part))
                && lines.get(height - 1).is_some_and(|line| line.starts_with("q quit"))
        });
    }
    terminal.press(&["/light17", "Enter"], "> put /light17/");
    terminal.press(&["3"], "> put /light17/key");
    terminal.press(&["Escape"], "heavy/key");
    terminal.press(&["Left"], "MOSTLY");
    server.signal(Signal::STOP);
    terminal.shows("NO ANSWER YET");
    terminal.press(&["q"], "ready:");
}

#[test]
fn top_restores_the_terminal_however_it_ends() {
    let server = Server::kat();
    let Some(terminal) = Tmux::start(&server) else { return };
    let before = terminal.modes();
    for (line, end, exit) in [
        ("sh top </dev/null", Ok("q"), 0),
        ("sh top", Ok("C-c"), 130),
        ("sh top", Ok("C-z"), 147),
        ("fg", Err(Signal::TERM), 143),
        ("sh top", Err(Signal::HUP), 129),
    ] {
        terminal.press(&[line, "Enter"], "q quit");
        until("raw mode", || (terminal.modes().1 != before.1).then_some(()));
        let pid = fs::read_to_string(terminal.folder.path("pid")).unwrap().trim().parse().unwrap();
        match end {
            Ok(key) => drop(terminal.run(&["send-keys", key])),
            Err(signal) => kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap(),
        }
        until("the modes of the shell", || (terminal.modes() == before).then_some(()));
        terminal.press(&["echo exit=$?", "Enter"], &format!("exit={exit}"));
    }
}
