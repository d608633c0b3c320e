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
/// Redraw interval of the trace pane.
const TRACE_REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// Traced packets queued for drawing. When the queue is full, the daemon reports fewer.
const TRACE_QUEUE_LEN: usize = 256;

/// One API response for a view, and when it was requested.
type Sample = (View, Instant, Result<Value, Failure>);

/// Shows the running heddle until somebody has seen enough.
pub(super) fn run(client: &Client, arguments: &Top) -> Result<(), Failure> {
    if !std::io::stdout().is_terminal() || !std::io::stdin().is_terminal() {
        let advice = "heddle top needs a terminal; use `heddle show TOPIC --watch` instead";
        return Err(Failure::wrong(advice));
    }
    // Before the screen is cleared: most likely it is this that goes wrong.
    client.fetch(&arguments.view.path())?;
    let failed = |error| Failure::failed(format!("terminal error: {error}"));
    // This sees to it that a panic gives the terminal back as well.
    let mut terminal = ratatui::try_init().map_err(failed)?;
    let done = client.block_on(show(client.heddle(), arguments, &mut terminal));
    ratatui::try_restore().map_err(failed)?;
    done
}

/// The tasks that poll the API and read the trace.
struct BackgroundTasks {
    heddle: AsyncClient,
    view: watch::Sender<View>,
    looks: Receiver<Sample>,
    packets: Receiver<String>,
    /// Whoever follows packets now.
    followers: JoinSet<()>,
    _looking: JoinSet<()>,
}

async fn show(
    heddle: &AsyncClient,
    arguments: &Top,
    terminal: &mut DefaultTerminal,
) -> Result<(), Failure> {
    let (mut state, mut keys) = (State::new(arguments.view), listen());
    let mut signals = Signals::listen()?;
    let mut errands = BackgroundTasks::begin(heddle, arguments);
    let mut frames = tokio::time::interval(TRACE_REDRAW_INTERVAL);
    let mut seen: Option<(View, Instant)> = None;
    loop {
        terminal
            .draw(|frame| draw::draw(&state, frame))
            .map_err(|error| Failure::failed(format!("terminal error: {error}")))?;
        tokio::select! {
            event = keys.recv() => match event {
                Some(Event::Key(key)) if key.kind != KeyEventKind::Release => {
                    match state.press(key) {
                        KeyAction::Quit => return Ok(()),
                        wish => errands.fulfil(wish, state.view),
                    }
                }
                // Others are drawn again, as after another size.
                Some(_) => {}
                None => return Err(Failure::failed("the terminal was closed")),
            },
            Some((view, at, body)) = errands.looks.recv() => {
                if view == state.view {
                    let before = seen.replace((view, at)).filter(|(before, _)| *before == view);
                    let seconds = before.map_or(0.0, |(_, before)| (at - before).as_secs_f64());
                    match body {
                        Ok(body) => state.look(body, seconds),
                        Err(failure) => state.problem = Some(failure.to_string()),
                    }
                }
            }
            _ = frames.tick(), if state.trace.is_some() => {
                while let Ok(packet) = errands.packets.try_recv() {
                    state.tell(&packet);
                }
            }
            () = signals.next() => return Ok(()),
        }
    }
}

/// Waits for keys.
fn listen() -> UnboundedReceiver<Event> {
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
    fn begin(heddle: &AsyncClient, arguments: &Top) -> Self {
        let (view, wanted) = watch::channel(arguments.view);
        let ((looked, looks), (_, packets)) = (channel(1), channel(1));
        let mut looking = JoinSet::new();
        looking.spawn(look(heddle.clone(), wanted, looked, arguments.interval.duration()));
        let (heddle, followers) = (heddle.clone(), JoinSet::new());
        Self { heddle, view, looks, packets, followers, _looking: looking }
    }

    fn fulfil(&mut self, wish: KeyAction, view: View) {
        match wish {
            KeyAction::Look => _ = self.view.send(view),
            KeyAction::Trace(words) => {
                let (told, packets) = channel(TRACE_QUEUE_LEN);
                self.packets = packets;
                self.followers.abort_all();
                self.followers.spawn(follow(self.heddle.clone(), words, told));
            }
            KeyAction::EndTrace => self.followers.abort_all(),
            KeyAction::Nothing | KeyAction::Quit => {}
        }
    }
}

/// Looks at the view that is shown, again and again.
async fn look(
    heddle: AsyncClient,
    mut wanted: watch::Receiver<View>,
    looked: Sender<Sample>,
    interval: Duration,
) {
    let mut last = None;
    loop {
        let (view, now) = (*wanted.borrow_and_update(), Instant::now());
        let body = heddle.call(Method::GET, &view.path(), None).await;
        if looked.send((view, now, body.map_err(Failure::from))).await.is_err() {
            return;
        }
        let pause = if last.replace(view) == Some(view) {
            interval
        } else {
            interval.min(SECOND_SAMPLE_DELAY)
        };
        // Whoever changes the view has the sender for as long as this goes on.
        let _ = tokio::time::timeout(pause, wanted.changed()).await;
    }
}

/// Passes on what is told of packets, and at the end why there is no more.
async fn follow(heddle: AsyncClient, words: String, told: Sender<String>) {
    let path = format!("/v1/trace?filter={}", query::encode(&words));
    let followed = async {
        let mut packets = heddle.lines(&path).await?;
        while let Some(packet) = packets.next().await? {
            let packet: Value = serde_json::from_str(&packet).unwrap_or_default();
            let text = packet.get("text").and_then(Value::as_str).unwrap_or_default();
            // Whoever wants no more ends this.
            let _ = told.send(text.to_owned()).await;
        }
        Ok::<_, Failure>("the trace has ended".to_owned())
    };
    let end = followed.await.unwrap_or_else(|failure| failure.to_string());
    let _ = told.send(end).await;
}
