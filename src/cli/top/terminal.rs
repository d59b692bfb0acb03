//! [`Terminal`]: draws on the alternate screen, reads keys, and restores the terminal at an exit, a
//! panic or a signal.
//!
//! Keys come from the controlling terminal if standard input is redirected. A process in the
//! background, as under `timeout`, only draws: the kernel would stop it if it read or set modes.

use std::io::{self, Write as _, stdout};
use std::time::Duration;

use rustix::process::{getpgrp, getsid};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr};
use signal_hook::consts::{SIGALRM, SIGCONT, SIGHUP, SIGTSTP, SIGUSR1, SIGUSR2, TERM_SIGNALS};
use signal_hook::iterator::Signals;
use signal_hook::low_level::{emulate_default_handler, exit};
use termina::event::KeyEvent;
use termina::{Event, PlatformTerminal, Terminal as _};

use kat_server::process::take_over_signals;

/// The escape sequence that selects the alternate screen, hides the cursor, and turns line wrapping
/// off, because a terminal may draw a character wider than Unicode says.
const ENTER_ALTERNATE_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
const LEAVE_ALTERNATE_SCREEN: &str = "\x1b[m\r\n\x1b[?7h\x1b[?25h\x1b[?1049l";

/// The terminal that the interactive `top` view draws on and reads keys from. Dropping it restores
/// the terminal's normal mode.
pub(super) struct Terminal {
    signals: Signals,
    keyboard: Option<PlatformTerminal>,
    is_raw: bool,
    /// Whether the alternate screen is on. Leaving it twice would move the cursor of the shell.
    is_entered: bool,
}

/// A line without control characters, and whether it is highlighted.
pub(super) type ScreenLine = (String, bool);

/// Returns the terminal's columns and lines; 80 by 24 if it reports none, as a serial line does.
pub(super) fn columns_and_lines() -> (usize, usize) {
    let size = tcgetwinsize(stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
    size.map_or((80, 24), |size| (size.ws_col.into(), size.ws_row.into()))
}

impl Terminal {
    pub(super) fn open() -> io::Result<Terminal> {
        let others = [SIGHUP, SIGALRM, SIGUSR1, SIGUSR2, SIGTSTP, SIGCONT];
        let signals = Signals::new(TERM_SIGNALS.iter().chain(&others))?;
        take_over_signals();
        Ok(Terminal { signals, keyboard: None, is_raw: false, is_entered: false })
    }

    /// Draws lines from the top of the screen.
    pub(super) fn draw(&mut self, lines: &[ScreenLine]) -> io::Result<()> {
        if !std::mem::replace(&mut self.is_entered, true) {
            write_to_stdout(ENTER_ALTERNATE_SCREEN)?;
        }
        let line = |((text, is_highlighted), at): (&ScreenLine, usize)| {
            let style = if *is_highlighted { "\x1b[7m" } else { "" };
            format!("\x1b[{at}H\x1b[K{style}{text}\x1b[m")
        };
        write_to_stdout(&lines.iter().zip(1..).map(line).collect::<String>())
    }

    /// Handles signals, which may end the process, and waits up to `limit` for a key.
    pub(super) fn poll_key(&mut self, limit: Duration) -> io::Result<Option<KeyEvent>> {
        for signal in self.signals.pending() {
            self.on_signal(signal)?;
        }
        // A signal restores the normal mode, and the process may continue in the background.
        if !self.is_raw && is_foreground() {
            self.is_raw = self.enter_raw_mode().is_ok();
        }

        let keyboard = match &self.keyboard {
            Some(keyboard) if self.is_raw => keyboard,
            _ => {
                std::thread::sleep(limit);
                return Ok(None);
            }
        };
        if !keyboard.poll(|_| true, Some(limit))? {
            return Ok(None);
        }
        match keyboard.read(|_| true)? {
            Event::Key(key) => Ok(Some(key)),
            _ => Ok(None),
        }
    }

    fn on_signal(&mut self, signal: i32) -> io::Result<()> {
        self.restore_normal_mode();
        match signal {
            // No shell would continue the first process group of a session, as under `ssh -t`.
            SIGTSTP if getsid(None) != Ok(getpgrp()) => emulate_default_handler(signal),
            SIGTSTP | SIGCONT => Ok(()),
            // The first process of a container cannot end by a signal.
            _ if std::process::id() == 1 => exit(128 + signal),
            _ => emulate_default_handler(signal),
        }
    }

    fn enter_raw_mode(&mut self) -> io::Result<()> {
        let keyboard = match &mut self.keyboard {
            Some(keyboard) => keyboard,
            None => {
                let keyboard = self.keyboard.insert(PlatformTerminal::new()?);
                keyboard.set_panic_hook(|output| {
                    drop(output.write_all(LEAVE_ALTERNATE_SCREEN.as_bytes()));
                });
                keyboard
            }
        };

        keyboard.enter_raw_mode()?;
        // Ctrl-C and Ctrl-Z stay signals, so that they also reach a script that runs the command.
        let mut modes = tcgetattr(stdout())?;
        modes.local_modes.insert(LocalModes::ISIG);
        Ok(tcsetattr(stdout(), OptionalActions::Now, &modes)?)
    }

    /// Leaves the alternate screen and raw mode. Errors are ignored: the terminal is then closed.
    fn restore_normal_mode(&mut self) {
        if std::mem::take(&mut self.is_entered) {
            write_to_stdout(LEAVE_ALTERNATE_SCREEN).ok();
        }
        if let Some(keyboard) = &mut self.keyboard
            && is_foreground()
        {
            keyboard.enter_cooked_mode().ok();
        }
        self.is_raw = false;
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.restore_normal_mode();
    }
}

fn is_foreground() -> bool {
    tcgetpgrp(stdout()).ok().is_none_or(|group| group == getpgrp())
}

fn write_to_stdout(text: &str) -> io::Result<()> {
    stdout().write_all(text.as_bytes()).and_then(|()| stdout().flush())
}
