//! [`Metrics`]: the reader of Prometheus's text format, for the process tests and the bench.
//!
//! A series is named as in that format: `name`, or `name{label="value",other="value"}`.

#![allow(dead_code, reason = "the bench uses only some of the methods")]

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::str::FromStr;
use std::time::Duration;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The metrics of a server at one time. A query parses only the lines that it needs, so a test can
/// poll for a short state.
#[derive(Default)]
pub(crate) struct Metrics(String);

/// The value of one series.
pub(crate) struct Sample<'a> {
    /// The name and the labels, as the server has written them.
    pub(crate) series: &'a str,
    pub(crate) name: &'a str,
    /// The values keep their escapes.
    pub(crate) labels: BTreeMap<&'a str, &'a str>,
    pub(crate) value: f64,
}

impl Metrics {
    /// Wraps the body of a response from `/metrics`.
    pub(crate) fn new(body: String) -> Metrics {
        Metrics(body)
    }

    /// Gets `/metrics` over plain HTTP; `None` unless the server responds with success.
    pub(crate) fn scrape(address: impl Into<SocketAddr>) -> Option<Metrics> {
        let mut stream = TcpStream::connect_timeout(&address.into(), CONNECT_TIMEOUT).ok()?;
        stream.set_read_timeout(Some(READ_TIMEOUT)).ok()?;
        // With HTTP/1.1, the end of a chunk could split a line.
        stream.write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n").ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;

        let (head, body) = response.split_once("\r\n\r\n")?;
        let is_success = head.split(' ').nth(1) == Some("200");
        is_success.then(|| Metrics::new(body.to_owned()))
    }

    /// Returns the value of the series with exactly this name and these labels.
    pub(crate) fn value(&self, series: &str) -> Option<f64> {
        Some(self.sample(series)?.value)
    }

    /// Returns the value of a series, if it is an integer of this type.
    pub(crate) fn integer<T: FromStr>(&self, series: &str) -> Option<T> {
        self.sample(series)?.integer()
    }

    /// Returns the samples that have the selector's name, and at least its labels.
    pub(crate) fn select<'a>(&'a self, selector: &'a str) -> impl Iterator<Item = Sample<'a>> {
        let (name, labels) = parse_series(selector);
        let candidates = self.lines().filter(move |line| line.starts_with(name));
        candidates.filter_map(Sample::parse).filter(move |sample| {
            let has_labels =
                labels.iter().all(|(key, value)| sample.labels.get(key) == Some(value));
            sample.name == name && has_labels
        })
    }

    pub(crate) fn samples(&self) -> impl Iterator<Item = Sample<'_>> {
        self.lines().filter_map(Sample::parse)
    }

    /// Returns the name and the type of each metric family.
    pub(crate) fn types(&self) -> impl Iterator<Item = (&str, &str)> {
        self.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
    }

    fn sample<'a>(&'a self, series: &'a str) -> Option<Sample<'a>> {
        let (_, labels) = parse_series(series);
        self.select(series).find(|sample| sample.labels == labels)
    }

    /// Returns the complete lines. A server that exits may send a part of the last one.
    fn lines(&self) -> impl Iterator<Item = &str> {
        self.0.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'))
    }
}

impl Display for Metrics {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl Sample<'_> {
    /// Returns the value, if it is an integer of this type. etcd writes large ones with exponents.
    pub(crate) fn integer<T: FromStr>(&self) -> Option<T> {
        self.value.to_string().parse().ok()
    }

    /// Returns `None` for a comment or an empty line.
    fn parse(line: &str) -> Option<Sample<'_>> {
        if line.starts_with('#') {
            return None;
        }
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = parse_series(series);
        let value = value.parse().unwrap_or_else(|why| panic!("{line}: {why}"));
        Some(Sample { series, name, labels, value })
    }
}

/// Splits a series into its name and its labels.
fn parse_series(series: &str) -> (&str, BTreeMap<&str, &str>) {
    let (name, mut rest) = series.split_once('{').unwrap_or((series, ""));
    let mut labels = BTreeMap::new();
    while let Some((label, quoted)) = rest.split_once("=\"") {
        let end = closing_quote(quoted).unwrap_or_else(|| panic!("{series} lacks a quote"));
        labels.insert(label.trim_start_matches(','), &quoted[..end]);
        rest = &quoted[end + 1..];
    }
    (name, labels)
}

/// Returns the position of the first quote that is not escaped.
fn closing_quote(text: &str) -> Option<usize> {
    let mut bytes = text.bytes().enumerate();
    loop {
        match bytes.next()? {
            (at, b'"') => return Some(at),
            (_, b'\\') => _ = bytes.next(),
            _ => {}
        }
    }
}
