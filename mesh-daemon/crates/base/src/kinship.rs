//! Which of several services with one name a task gets: the resolver chooses by it, and `explain` repeats that choice.

/// How a service is related to the stack of a task that asks for `db`, in order of precedence. A stack's name is the prefix of
/// its services' names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kinship {
    /// It is `STACK_db`.
    Named,
    /// It is `STACK_other`, with the alias `db`.
    Aliased,
    /// It is in another stack, or in none.
    Foreign,
}

impl Kinship {
    /// All names are in lower case. `stack` is empty for a task that is in none.
    #[must_use]
    pub fn of(service: &str, stack: &str, asked: &str) -> Self {
        match service.strip_prefix(stack).filter(|_| !stack.is_empty()).and_then(|rest| rest.strip_prefix('_')) {
            Some(key) if key == asked.strip_prefix("tasks.").unwrap_or(asked) => Self::Named,
            Some(_) => Self::Aliased,
            None => Self::Foreign,
        }
    }
}
