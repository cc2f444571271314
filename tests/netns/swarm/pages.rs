//! Reads the commands of a page of the manual, and the output that it shows for them.

pub(super) struct Step {
    /// What stands before the prompt, such as `node1` or `laptop`.
    pub(super) host: &'static str,
    pub(super) line: &'static str,
    /// Lines of its output, in which `...` stands for any text.
    pub(super) shown: Vec<&'static str>,
}

impl Step {
    pub(super) fn is_shown_in(&self, output: &str) -> bool {
        self.shown.iter().all(|shown| has_line(output, shown))
    }
}

pub(super) fn blocks(page: &'static str, language: &str) -> impl Iterator<Item = &'static str> {
    page.split("```").skip(1).step_by(2).filter_map(move |block| block.strip_prefix(language))
}

pub(super) fn steps(page: &'static str) -> Vec<Step> {
    let mut steps = Vec::new();
    for line in blocks(page, "console\n").flat_map(str::lines) {
        match line.split_once("# ").or_else(|| line.split_once("$ ")) {
            Some((host, line)) => steps.push(Step { host, line, shown: Vec::new() }),
            None => steps.last_mut().unwrap().shown.push(line),
        }
    }
    steps
}

fn has_line(output: &str, shown: &str) -> bool {
    output.lines().any(|line| {
        let mut rest = line;
        let mut words = shown.split("...").flat_map(str::split_whitespace);
        words.all(|word| rest.split_once(word).map(|(_, after)| rest = after).is_some())
    })
}
