//! Tests the table and the screen without a terminal; `tests/wire/terminal.rs` uses a real one.

use super::columns::TopAnswer;
use super::screen::{InputMode, Screen, VIEWS};
use crate::table::display_width;
use kat_server::member::status::PingResponse;
use kat_server::member::top::{MissingMember, Row, Top};

fn pods() -> Row {
    Row {
        key: Some("/registry/pods/".to_owned()),
        op: "list".to_owned(),
        client: "kube-apiserver 10.0.0.5".to_owned(),
        clients: 3,
        calls_per_second: 41.2,
        in_bytes_per_second: 2048.0,
        out_bytes_per_second: 180e6,
        p99_ms: Some(900.0),
        work_percent: 93.4,
        estimate: true,
        ..Row::default()
    }
}

fn answer(rows: Vec<Row>) -> TopAnswer {
    let missing =
        vec![MissingMember { member: "c\x1b".to_owned(), reason: "it is down".to_owned() }];
    let members = vec!["a".to_owned(), "b".to_owned()];
    let top = Top { seconds: 60.0, estimate: true, members, missing, rows, ..Top::default() };
    TopAnswer {
        top,
        asked: PingResponse { name: "a".to_owned(), is_current: true, ..PingResponse::default() },
    }
}

/// A screen of 50 rows. Later rows have less work and more calls.
fn screen(view: usize, name: &str) -> Screen {
    let row = |at: u8| Row {
        key: Some(format!("/{name}/{at}/")),
        client: format!("{name} 10.0.0.5"),
        work_percent: f64::from(93 - at),
        calls_per_second: f64::from(at),
        ..pods()
    };
    Screen::new(view, answer((0..50).map(row).collect()))
}

#[test]
fn the_table_marks_estimates_and_names_missing_members() {
    let expected = "\
PREFIX           OP    CALLS/s  IN/s   OUT/s    p99    WORK  CLIENT
/registry/pods/  list  ~41      ~2KiB  ~171MiB  900ms  93%   kube-apiserver 10.0.0.5 (+2)
Asked a: the last 60s of a, b, not c\\u001b
!  without the load of c\\u001b: it is down
~  an estimate, which may be too low: there were too many rows to count all";
    assert_eq!(answer(vec![pods()]).format_text(None), expected);
}

#[test]
fn every_size_shows_the_heaviest_row_and_no_line_overflows() {
    let names = ["a".to_owned(), "注文".repeat(40), "e\u{301}🦀\x1b[2J\n".repeat(9)];
    for (view, name) in (0..VIEWS.len()).flat_map(|view| names.iter().map(move |it| (view, it))) {
        let mut screen = screen(view, name);
        for (columns, height) in (1..90).chain([300]).zip([1, 2, 3, 4, 5, 8, 17].repeat(13)) {
            let lines = screen.render_lines(columns, height);
            let fits =
                |line: &str| display_width(line) <= columns && !line.contains(char::is_control);
            assert!(lines.len() == height && lines.iter().all(|it| fits(&it.0)), "{lines:#?}");
            let (selected, _) = lines.iter().find(|(_, is_selected)| *is_selected).unwrap();
            assert!(columns < 6 || selected.contains("  93%"), "{columns}: {lines:#?}");
        }
    }
}

#[test]
fn keys_select_sort_and_filter_the_rows() {
    let mut screen = screen(0, "Quota");
    let mut parser = termina::Parser::default();
    for (keys, row, text) in [
        ("jjk", Some(1), "by WORK, row 2 of 50"),
        ("Gj", Some(49), "> list /Quota/49/"),
        ("g\x1b[6~", Some(15), "row 16 of 50"),
        ("s", Some(49), "by CALLS/s"),
        ("<<", Some(0), "900ms"),
        (">/quota/4", Some(4), "row 1 of 11"),
        (" !/4/x\x7f\r", Some(40), "Filter: quota/4 !/4/  q quit"),
        ("/ none\rG", None, "row 0 of 0"),
        ("\x1b", Some(0), "row 1 of 50"),
        ("?", None, "Keys:"),
        ("xp", Some(0), "PAUSED"),
        ("\x1b[Z", None, "Waiting"),
    ] {
        parser.parse(keys.as_bytes(), false);
        while let Some(termina::Event::Key(key)) = parser.pop() {
            screen.on_key(key);
        }
        let lines = screen.render_lines(60, 23);
        let selected = lines.iter().find(|it| it.1).and_then(|it| it.0.split('/').nth(2));
        assert_eq!(selected.map(|at| at.parse::<u8>().unwrap()), row, "{keys:?}: {lines:#?}");
        let is_shown = screen.render_lines(70, 23).iter().any(|(line, _)| line.contains(text));
        assert!(is_shown, "{keys:?}: {lines:#?}");
    }
    assert_eq!((screen.view, screen.mode), (3, InputMode::Table));
}
