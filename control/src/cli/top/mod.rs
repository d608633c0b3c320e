//! `heddle top`: the live terminal view, a client of the API like the other commands.
//!
//! One thread draws, polls the API and reads traces. A second one blocks on key presses and ends
//! with the process.

mod draw;
mod state;
mod views;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use client::{AsyncClient, Client, Signals};
use hyper::Method;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use serde_json::Value;
use tokio::sync::mpsc::{Sender, UnboundedReceiver, channel, unbounded_channel};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::args::Top;
use super::{Failure, trace};
use state::{KeyAction, State};

pub(super) use views::View;

/// The delay between a view's first two samples. It is short, because no rates can be shown before
/// the second.
const SECOND_SAMPLE_DELAY: Duration = Duration::from_millis(250);
const TRACE_REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// Capacity of the queue of traced packets that wait to be drawn. While it is full, the daemon
/// omits packets from the trace.
const TRACE_QUEUE_LEN: usize = 256;

/// One API response for a view, and when it was requested.
type Sample = (View, Instant, Result<Value, client::Error>);

pub(super) fn run(client: &Client, arguments: &Top) -> Result<(), Failure> {
    if !std::io::stdout().is_terminal() || !std::io::stdin().is_terminal() {
        let advice = "heddle top needs a terminal; use `heddle show TOPIC --watch` instead";
        return Err(Failure::wrong(advice));
    }
    // Contact the daemon before clearing the screen, since a failure to connect is the most likely
    // error.
    client.fetch(&arguments.view.path())?;

    // Without its handler, a signal would leave the terminal in raw mode.
    let signals = client.block_on(async { Signals::listen() })?;
    // `try_init` also installs a panic hook that restores the terminal.
    let mut terminal = ratatui::try_init().map_err(terminal_error)?;
    let result = client.block_on(run_ui(client.heddle(), arguments, &mut terminal, signals));
    ratatui::try_restore().map_err(terminal_error)?;
    result
}

fn terminal_error(error: std::io::Error) -> Failure {
    Failure::failed(format!("terminal error: {error}"))
}

async fn run_ui(
    client: &AsyncClient,
    arguments: &Top,
    terminal: &mut DefaultTerminal,
    mut signals: Signals,
) -> Result<(), Failure> {
    let mut state = State::new(arguments.view);
    let mut keys = spawn_key_reader();
    let (view_sender, current_view) = watch::channel(arguments.view);
    let (sample_sender, mut samples) = channel(1);
    let (_, mut packets) = channel(1);
    // Each `JoinSet` holds one task, which is aborted when the set is dropped.
    let mut poller = JoinSet::new();
    let mut tracer = JoinSet::new();
    let interval = arguments.interval.duration();
    poller.spawn(poll_view(client.clone(), current_view, sample_sender, interval));
    let mut redraw_timer = tokio::time::interval(TRACE_REDRAW_INTERVAL);
    let mut last_sample: Option<(View, Instant)> = None;
    loop {
        terminal.draw(|frame| draw::draw(&state, frame)).map_err(terminal_error)?;
        tokio::select! {
            event = keys.recv() => match event {
                Some(Event::Key(key)) if key.kind != KeyEventKind::Release => match state.handle_key(key) {
                    KeyAction::Nothing => {}
                    KeyAction::Quit => return Ok(()),
                    KeyAction::ChangeView => _ = view_sender.send(state.view),
                    KeyAction::Trace(filter) => {
                        let packet_sender;
                        (packet_sender, packets) = channel(TRACE_QUEUE_LEN);
                        tracer.abort_all();
                        tracer.spawn(stream_trace(client.clone(), filter, packet_sender));
                    }
                    KeyAction::EndTrace => tracer.abort_all(),
                },
                // Other events, such as a resize, only cause a redraw.
                Some(_) => {}
                None => return Err(Failure::failed("the terminal was closed")),
            },
            Some((view, time, body)) = samples.recv() => {
                if view == state.view {
                    let prior_sample = last_sample.replace((view, time)).filter(|(previous, _)| *previous == view);
                    let elapsed_secs = prior_sample.map_or(0.0, |(_, previous)| (time - previous).as_secs_f64());
                    match body {
                        Ok(body) => state.add_sample(body, elapsed_secs),
                        Err(error) => state.error = Some(error.to_string()),
                    }
                }
            }
            _ = redraw_timer.tick(), if state.trace.is_some() => {
                while let Ok(packet) = packets.try_recv() {
                    state.add_trace(&packet);
                }
            }
            () = signals.next() => return Ok(()),
        }
    }
}

fn spawn_key_reader() -> UnboundedReceiver<Event> {
    let (events, keys) = unbounded_channel();
    std::thread::spawn(
        move || while event::read().is_ok_and(|event| events.send(event).is_ok()) {},
    );
    keys
}

async fn poll_view(
    client: AsyncClient,
    mut current_view: watch::Receiver<View>,
    sender: Sender<Sample>,
    interval: Duration,
) {
    let mut last_view = None;
    loop {
        let view = *current_view.borrow_and_update();
        let now = Instant::now();
        let body = client.call(Method::GET, &view.path(), None).await;
        if sender.send((view, now, body)).await.is_err() {
            return;
        }
        let is_new_view = last_view.replace(view) != Some(view);
        let poll_delay = if is_new_view { interval.min(SECOND_SAMPLE_DELAY) } else { interval };
        // Switching the view ends the wait early. `changed` cannot fail, because the sender
        // outlives this task.
        let _ = tokio::time::timeout(poll_delay, current_view.changed()).await;
    }
}

/// Sends the text of each traced packet, and finally the reason that the trace ended.
async fn stream_trace(client: AsyncClient, filter: String, sender: Sender<String>) {
    let stream = async {
        let mut packets = client.lines(&trace::trace_path(&filter)).await?;
        while let Some(packet) = packets.next().await? {
            // A send fails only when this task is about to be aborted.
            let _ = sender.send(trace::trace_text(&packet).unwrap_or_default()).await;
        }
        Ok::<_, Failure>("the trace has ended".to_owned())
    };
    let end_reason = stream.await.unwrap_or_else(|failure| failure.to_string());
    let _ = sender.send(end_reason).await;
}
