//! Escapes control characters in text that is written to the log.
//!
//! A key, a name or an error may come from a client. A line break in it would forge a
//! line of the log, and an escape sequence would control the operator's terminal. Both
//! are escaped as in JSON. Values for journald are escaped, too, because `journalctl`
//! prints them as they are, or hides the whole entry.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::sync::Arc;

use tracing::field::{Field, Value, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

use super::spool::Spool;
use crate::config::is_invisible_char;

/// The maximum number of fields in a `tracing` event.
const EVENT_FIELDS_MAX: usize = 32;

/// Escapes control characters and invisible characters as in JSON.
pub fn printable(text: &str) -> Cow<'_, str> {
    let needs_escape = |c: char| c.is_control() || is_invisible_char(c);
    if !text.contains(needs_escape) {
        return text.into();
    }

    let mut escaped = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            c if needs_escape(c) => {
                write!(escaped, "\\u{:04x}", u32::from(c)).expect("a string takes any text");
            }
            c => escaped.push(c),
        }
    }
    escaped.into()
}

/// A `tracing` layer that escapes the text of events, and passes them through a `Spool` to another
/// subscriber, such as journald's.
pub(super) struct EscapingLayer<T> {
    output: Arc<T>,
    spool: Arc<Spool>,
}

impl<T> EscapingLayer<T> {
    pub(super) fn new(output: T) -> EscapingLayer<T> {
        EscapingLayer { output: Arc::new(output), spool: Spool::start() }
    }
}

impl<S: Subscriber, T: Subscriber + Send + Sync> Layer<S> for EscapingLayer<T> {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut texts = EscapedFields::default();
        event.record(&mut texts);
        // `journalctl` prints only the message, so the other fields are appended to it.
        texts.repeat_in_message();

        let metadata = event.metadata();
        let output = Arc::clone(&self.output);
        let bytes = texts.0.iter().map(|found| size_of_val(found) + found.1.len()).sum();
        self.spool.queue_write(bytes, move || {
            // The new event has the same fields, all of them as text.
            let fields = metadata.fields();
            let Some(first) = fields.iter().next() else { return };
            // The array has a fixed size, so its unused places name any field, with no value.
            let mut values: [(&Field, Option<&dyn Value>); EVENT_FIELDS_MAX] =
                [(&first, None); EVENT_FIELDS_MAX];
            for (place, (field, text)) in values.iter_mut().zip(&texts.0) {
                *place = (field, Some(text as &dyn Value));
            }
            output.event(&Event::new(metadata, &fields.value_set(&values)));
        });
    }
}

/// The fields of an event as escaped text.
#[derive(Default)]
struct EscapedFields(Vec<(Field, String)>);

impl EscapedFields {
    /// Appends the other fields to the message, which is all that `journalctl` prints. The advice
    /// comes last, because it may end with a command to copy.
    fn repeat_in_message(&mut self) {
        self.0.sort_by_key(|(field, _)| matches!(field.name(), "hint" | "fix"));
        let mut details = String::new();
        for (field, text) in &self.0 {
            if !matches!(field.name(), "message" | "event") && !text.is_empty() {
                details.extend(["; ", field.name(), ": ", text]);
            }
        }
        if let Some((_, message)) = self.0.iter_mut().find(|(it, _)| it.name() == "message") {
            message.push_str(&details);
        }
    }
}

impl Visit for EscapedFields {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.push((field.clone(), printable(value).into_owned()));
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use parking_lot::Mutex;
    use tracing_subscriber::Registry;
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    /// Records the fields of events, as journald does.
    struct Recorder(Arc<Mutex<Vec<String>>>);

    struct Fields<'a>(&'a mut Vec<String>);

    impl Visit for Fields<'_> {
        fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
            self.0.push(format!("{field}={value:?}"));
        }

        fn record_str(&mut self, field: &Field, value: &str) {
            self.0.push(format!("{field}={value}"));
        }
    }

    impl<S: Subscriber> Layer<S> for Recorder {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            event.record(&mut Fields(&mut self.0.lock()));
        }
    }

    #[test]
    fn control_characters_are_escaped() {
        assert!(matches!(printable("plain, größer"), Cow::Borrowed(_)));
        let shown = printable("a\nb\r\t\u{1b}[31m\u{7f}\u{9b}\u{2028}\u{202e}");
        assert_eq!(shown, r"a\nb\r\t\u001b[31m\u007f\u009b\u2028\u202e");
    }

    #[test]
    fn the_journal_gets_escaped_text_and_a_message_with_cause_and_hint() {
        let recorded = Arc::new(Mutex::new(Vec::new()));
        let layer = EscapingLayer::new(Registry::default().with(Recorder(recorded.clone())));
        let spool = Arc::clone(&layer.spool);
        let subscriber = Registry::default().with(layer);
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(event = "e", hint = "free space", why = "full", "plain");
            tracing::info!(count = 2, name = "a\nb", "line {}", "c\u{1b}d");
        });
        spool.flush(Instant::now() + Duration::from_secs(60));
        let expected = [
            "message=plain; why: full; hint: free space",
            "event=e",
            "why=full",
            "hint=free space",
            r"message=line c\u001bd; count: 2; name: a\nb",
            "count=2",
            r"name=a\nb",
        ];
        assert_eq!(*recorded.lock(), expected);
    }
}
