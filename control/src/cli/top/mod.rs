//! `heddle top`: the live terminal view, a client of the API like the other commands.
//!
//! One thread draws, polls the API and reads traces. A second one blocks on key presses and ends
//! with the process.

mod draw;
mod state;
mod views;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use crate::cli::Failure;
use api::query;
use client::{AsyncClient, Client, Signals};
use hyper::Method;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use serde_json::Value;
use tokio::sync::mpsc::{Receiver, Sender, UnboundedReceiver, channel, unbounded_channel};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::args::Top;
use state::{KeyAction, State};

pub(super) use views::View;

/// Delay before a view's second sample, which is short because rates need two samples.
const SECOND_SAMPLE_DELAY: Duration = Duration::from_millis(250);
const TRACE_REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// Traced packets queued for drawing. When the queue is full, the daemon reports fewer.
const TRACE_QUEUE_LEN: usize = 256;

/// One API response for a view, and when it was requested.
type Sample = (View, Instant, Result<Value, Failure>);

/// Runs the live view until the user quits.
pub(super) fn run(client: &Client, arguments: &Top) -> Result<(), Failure> {
    if !std::io::stdout().is_terminal() || !std::io::stdin().is_terminal() {
        let advice = "heddle top needs a terminal; use `heddle show TOPIC --watch` instead";
        return Err(Failure::wrong(advice));
    }
    // Connect before the screen is cleared: this is the most likely error.
    client.fetch(&arguments.view.path())?;

    // `try_init` also installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init().map_err(terminal_error)?;
    let result = client.block_on(show(client.heddle(), arguments, &mut terminal));
    ratatui::try_restore().map_err(terminal_error)?;
    result
}

fn terminal_error(error: std::io::Error) -> Failure {
    Failure::failed(format!("terminal error: {error}"))
}

/// The tasks that poll the API and read the trace.
struct BackgroundTasks {
    heddle: AsyncClient,
    view: watch::Sender<View>,
    samples: Receiver<Sample>,
    packets: Receiver<String>,
    /// The task that streams the current trace.
    tracer: JoinSet<()>,
    _poller: JoinSet<()>,
}

async fn show(
    heddle: &AsyncClient,
    arguments: &Top,
    terminal: &mut DefaultTerminal,
) -> Result<(), Failure> {
    let (mut state, mut keys) = (State::new(arguments.view), spawn_key_reader());
    let mut signals = Signals::listen()?;
    let mut tasks = BackgroundTasks::start(heddle, arguments);
    let mut redraw = tokio::time::interval(TRACE_REDRAW_INTERVAL);
    let mut last_sample: Option<(View, Instant)> = None;
    loop {
        terminal.draw(|frame| draw::draw(&state, frame)).map_err(terminal_error)?;
        tokio::select! {
            event = keys.recv() => match event {
                Some(Event::Key(key)) if key.kind != KeyEventKind::Release => {
                    match state.press(key) {
                        KeyAction::Quit => return Ok(()),
                        action => tasks.perform(action, state.view),
                    }
                }
                // Other events, such as a resize, only cause a redraw.
                Some(_) => {}
                None => return Err(Failure::failed("the terminal was closed")),
            },
            Some((view, time, body)) = tasks.samples.recv() => {
                if view == state.view {
                    let previous = last_sample.replace((view, time)).filter(|(previous, _)| *previous == view);
                    let seconds = previous.map_or(0.0, |(_, previous)| (time - previous).as_secs_f64());
                    match body {
                        Ok(body) => state.add_sample(body, seconds),
                        Err(failure) => state.error = Some(failure.to_string()),
                    }
                }
            }
            _ = redraw.tick(), if state.trace.is_some() => {
                while let Ok(packet) = tasks.packets.try_recv() {
                    state.add_trace(&packet);
                }
            }
            () = signals.next() => return Ok(()),
        }
    }
}

fn spawn_key_reader() -> UnboundedReceiver<Event> {
    let (events, keys) = unbounded_channel();
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if events.send(event).is_err() {
                return;
            }
        }
    });
    keys
}

impl BackgroundTasks {
    fn start(heddle: &AsyncClient, arguments: &Top) -> Self {
        let (view, current_view) = watch::channel(arguments.view);
        let ((sender, samples), (_, packets)) = (channel(1), channel(1));
        let mut poller = JoinSet::new();
        let interval = arguments.interval.duration();
        poller.spawn(poll_view(heddle.clone(), current_view, sender, interval));
        let (heddle, tracer) = (heddle.clone(), JoinSet::new());
        Self { heddle, view, samples, packets, tracer, _poller: poller }
    }

    fn perform(&mut self, action: KeyAction, view: View) {
        match action {
            KeyAction::ChangeView => _ = self.view.send(view),
            KeyAction::Trace(filter) => {
                let (sender, packets) = channel(TRACE_QUEUE_LEN);
                self.packets = packets;
                self.tracer.abort_all();
                self.tracer.spawn(stream_trace(self.heddle.clone(), filter, sender));
            }
            KeyAction::EndTrace => self.tracer.abort_all(),
            KeyAction::Nothing | KeyAction::Quit => {}
        }
    }
}

/// Polls the API for the current view.
async fn poll_view(
    heddle: AsyncClient,
    mut current_view: watch::Receiver<View>,
    sender: Sender<Sample>,
    interval: Duration,
) {
    let mut last_view = None;
    loop {
        let (view, now) = (*current_view.borrow_and_update(), Instant::now());
        let body = heddle.call(Method::GET, &view.path(), None).await;
        if sender.send((view, now, body.map_err(Failure::from))).await.is_err() {
            return;
        }
        let pause = if last_view.replace(view) == Some(view) {
            interval
        } else {
            interval.min(SECOND_SAMPLE_DELAY)
        };
        // A change of view ends the pause early. The sender outlives this task.
        let _ = tokio::time::timeout(pause, current_view.changed()).await;
    }
}

/// Sends the text of each traced packet, and finally the reason that the trace ended.
async fn stream_trace(heddle: AsyncClient, filter: String, sender: Sender<String>) {
    let path = format!("/v1/trace?filter={}", query::encode(&filter));
    let stream = async {
        let mut packets = heddle.lines(&path).await?;
        while let Some(packet) = packets.next().await? {
            let packet: Value = serde_json::from_str(&packet).unwrap_or_default();
            let text = packet.get("text").and_then(Value::as_str).unwrap_or_default();
            // A send fails only when this task is about to be aborted.
            let _ = sender.send(text.to_owned()).await;
        }
        Ok::<_, Failure>("the trace has ended".to_owned())
    };
    let end_reason = stream.await.unwrap_or_else(|failure| failure.to_string());
    let _ = sender.send(end_reason).await;
}
