//! Bounds what the files of a stack expand to. Aliases, variables, `extends`, `include` and the files that services name all multiply
//! their input, and each pays here for what it adds.

use std::cell::{Cell, OnceCell};

use super::error::{ComposeError, Span};

/// Twenty thousand plain services take a fifth of it.
const MAX_MIB: usize = 128;

/// What a key or value takes besides its text.
pub(super) const NODE_BYTES: usize = 128;

#[derive(Default)]
pub(in crate::stack) struct Budget {
    spent: Cell<usize>,
    /// Where it ran out. Every later refusal names that place, so the user gets one error.
    end: OnceCell<Span>,
}

impl Budget {
    /// Fails once it has run out.
    pub(in crate::stack) fn check(&self, at: &Span) -> Result<(), ComposeError> {
        self.spend(at, || 0)
    }

    /// Pays for something before it is made. Its size is not worked out once the budget has run out.
    pub(in crate::stack) fn spend(&self, at: &Span, bytes: impl FnOnce() -> usize) -> Result<(), ComposeError> {
        if self.end.get().is_none() {
            self.spent.set(self.spent.get().saturating_add(bytes()));
        }
        if self.spent.get() <= MAX_MIB << 20 {
            return Ok(());
        }
        let text =
            format!("the files expand to more than {MAX_MIB} MiB: split the stack, or repeat less in each service");
        Err(ComposeError::at(self.end.get_or_init(|| at.clone()), text))
    }
}
