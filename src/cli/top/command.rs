//! The flags of `kat-agent top`, and the loop that queries a member and redraws.

use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use clap::Args;
use tokio::task::JoinSet;

use super::columns::TopAnswer;
use super::screen::{InputMode, KEY_BINDINGS_HELP, Screen, VIEWS};
use super::terminal::{self, Terminal};
use crate::endpoints::EndpointArgs;
use crate::global::{GlobalArgs, OutputFormat, block_on};
use kat_ops::admin::QueryTarget;
use kat_server::errors::{Failure, Report};
use kat_server::member::top::{Arguments, MEMBER_TIMEOUT};

const EXAMPLES: &str = "Examples:
  kat-agent top                      the prefixes that cause the most work, until q
  kat-agent top --by client --once   the clients, printed once
  kat-agent top --by watch -o json   the watches as JSON

Rates are means of the last minute, over all members. WORK is a row's share of the processor time
that all calls have caused; the last seconds count most.
";

/// The interval at which the interactive `top` view refreshes its data, and the longest wait for a
/// key press before it handles signals and query results.
const QUERY_EVERY: Duration = Duration::from_secs(1);
const INPUT_POLL_EVERY: Duration = Duration::from_millis(50);
/// The time that the queried member gets to merge the load statistics of all members, in addition
/// to its timeout for their answers.
const LOAD_MERGE_TIMEOUT: Duration = Duration::from_secs(8);

/// The default number of rows fetched for the interactive view, to scroll, sort and filter.
const INTERACTIVE_ROWS_DEFAULT: usize = 1000;

/// `kat-agent top ...`
#[derive(Args, Debug)]
#[command(before_help = EXAMPLES, after_help = KEY_BINDINGS_HELP)]
pub(crate) struct TopArgs {
    /// What the rows are
    #[arg(long, value_name = "ROWS", default_value = "prefix")]
    #[arg(value_parser = VIEWS.map(|(_, name)| name))]
    by: String,
    /// Print the table once; the default without a terminal, and for JSON
    #[arg(long)]
    once: bool,
    /// The most rows; by default 20 if they are printed once, or else 1000
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    limit: Option<u16>,
    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Prints the table once, or shows it until the operator quits.
pub(crate) fn run(args: &TopArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let view = VIEWS.iter().position(|(_, name)| *name == args.by).expect("clap has checked it");
    let target = args.endpoints.read_target(global)?;
    let width = io::stdout().is_terminal().then(|| terminal::columns_and_lines().0);
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    let is_once = args.once || is_dumb || width.is_none() || global.format() == OutputFormat::Json;
    let limit = args.limit.map(usize::from).or((!is_once).then_some(INTERACTIVE_ROWS_DEFAULT));

    block_on(async {
        let answer = query_top(target.clone(), view, limit).await?;
        if is_once {
            global.print_result(&answer, answer.format_text(width));
            return Ok(());
        }
        run_interactive_view(Screen::new(view, answer), &target, limit).map_err(|why| {
            Report::system(format!("cannot use the terminal: {why}"), "add --once").into()
        })
    })?
}

async fn query_top(
    target: QueryTarget,
    view: usize,
    limit: Option<usize>,
) -> Result<TopAnswer, Failure> {
    let arguments = Arguments { by: VIEWS[view].0, limit };
    let (top, asked) =
        target.ask_named("top", &arguments, MEMBER_TIMEOUT + LOAD_MERGE_TIMEOUT).await?;
    Ok(TopAnswer { top, asked })
}

/// Runs the interactive view: handles keys on this thread, while queries run on the runtime. A
/// query error is shown in place of the table and is not fatal, as the member may be restarting.
fn run_interactive_view(
    mut screen: Screen,
    target: &QueryTarget,
    limit: Option<usize>,
) -> io::Result<()> {
    let mut terminal = Terminal::open()?;
    // The set has at most one query. Replacing the set cancels it.
    let mut query = JoinSet::new();
    let mut asked_at = Instant::now();
    // The size and the second of the last drawing. `None` forces the next one.
    let mut drawn = None;
    let start = Instant::now();

    while screen.mode != InputMode::Quit {
        let view = screen.view;
        if let Some(key) = terminal.poll_key(INPUT_POLL_EVERY)? {
            screen.on_key(key);
            drawn = None;
        }

        // The answer to a running query would be for the previous view, or would change a
        // paused one.
        if screen.view != view || (screen.is_paused && screen.answer.is_some()) {
            query = JoinSet::new();
        } else if let Some(answer) = query.try_join_next() {
            let answer: Result<_, Failure> = answer?;
            screen.answer = Some(answer.map_err(|failure| failure.to_string()));
            drawn = None;
        }

        let is_due =
            screen.answer.is_none() || (!screen.is_paused && QUERY_EVERY <= asked_at.elapsed());
        if is_due && query.is_empty() {
            query.spawn(query_top(target.clone(), screen.view, limit));
            asked_at = Instant::now();
        }
        screen.is_late = !query.is_empty() && MEMBER_TIMEOUT + QUERY_EVERY < asked_at.elapsed();

        // Redrawing every second also repairs the screen after a suspend, or after other output.
        let (width, height) = terminal::columns_and_lines();
        let frame = ((width, height), start.elapsed().as_secs());
        if drawn.replace(frame) != Some(frame) {
            terminal.draw(&screen.render_lines(width, height))?;
        }
    }
    Ok(())
}
