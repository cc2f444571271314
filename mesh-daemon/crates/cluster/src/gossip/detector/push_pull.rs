//! The detector's side of a push/pull exchange over TCP.

use std::time::Duration;

use super::{Detector, Frame, MAX_MEMBERS, Rebroadcast, ReceiveOutcome, Rejected, Sync, lock, state_sync};

/// How to handle a received push/pull message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exchange {
    /// First message: reply with the local state and the broadcasts that the peer lacks.
    Answer,
    /// Second message: reply with the broadcasts that the peer lacks.
    Close,
    /// Third message: no reply.
    Finish,
}

impl Detector {
    /// Starts an exchange and returns its first message.
    pub fn open_exchange(&mut self) -> Option<Vec<u8>> {
        self.counters.exchanges += 1;
        let sync = state_sync::open(self.entries(), &lock(&self.broadcast_state).broadcasts);
        self.cipher.seal(&Frame::Sync(sync).to_bytes()?)
    }

    /// Handles a message of an exchange and returns the reply, if any.
    ///
    /// # Errors
    ///
    /// If the message is rejected; it gets no reply.
    pub fn continue_exchange(
        &mut self,
        message: &[u8],
        step: Exchange,
        now: Duration,
    ) -> Result<Option<Vec<u8>>, Rejected> {
        let taken = self.handle_exchange(message, step, now);
        if let Err(rejected) = &taken {
            *self.counters.rejected.entry(*rejected).or_default() += 1;
        }
        self.apply_effects(now);
        let answer = taken?.and_then(|sync| Frame::Sync(sync).to_bytes());
        Ok(answer.and_then(|bytes| self.cipher.seal(&bytes)))
    }

    fn handle_exchange(&mut self, message: &[u8], step: Exchange, now: Duration) -> Result<Option<Sync>, Rejected> {
        let (from, text) = self.cipher.open(message, now)?;
        if self.removed.contains(&from) {
            return Err(Rejected::RemovedSender);
        }
        let Some(Frame::Sync(sync)) = Frame::from_bytes(&text) else {
            return Err(Rejected::NotUnderstood);
        };
        if sync.members.len() > MAX_MEMBERS {
            return Err(Rejected::TooManyMembers);
        }
        {
            let mut broadcast_state = lock(&self.broadcast_state);
            for broadcast in &sync.broadcasts {
                let refused = broadcast_state.broadcasts.receive(broadcast) == ReceiveOutcome::Refused;
                broadcast_state.refused += u64::from(refused);
            }
        }
        self.merge_members(sync.members.clone(), Rebroadcast::Silently);
        let broadcast_state = lock(&self.broadcast_state);
        Ok(match step {
            Exchange::Answer => {
                self.counters.exchanges += 1;
                Some(state_sync::answer(self.entries(), &broadcast_state.broadcasts, &sync))
            }
            Exchange::Close => Some(state_sync::close(&broadcast_state.broadcasts, &sync)),
            Exchange::Finish => None,
        })
    }
}
