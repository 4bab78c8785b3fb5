// Manages the alternative versions of a turn, which Retry and Edit create.
//
// A chat is the list of the turns that are shown. The turn at a fork has `others`: each is the list of turns that would be shown
// from there on. `version` is its own place among them. All versions have the same attachments, so only the shown one holds them.

const bare = (turn) => ({ ...turn, others: [], version: 0, pictures: [], files: [] });

// Returns every branch of the conversation from `index` on, oldest first.
function versionsAt(turns, index) {
  const [head, ...tail] = turns.slice(index);
  return [...head.others.slice(0, head.version), [bare(head), ...tail], ...head.others.slice(head.version)];
}

function showing(turns, index, versions, version) {
  const [head, ...tail] = versions[version];
  const { pictures, files } = turns[index];
  const others = versions.filter((_, at) => at !== version);
  return [...turns.slice(0, index), { ...head, pictures, files, others, version }, ...tail];
}

// Returns the turns with a different version of turn `index` selected.
export const withVersion = (turns, index, version) => showing(turns, index, versionsAt(turns, index), version);

// Adds `turn` as the newest version at `index`. The current version is kept as an alternative unless `dropped` is set.
export function withRetry(turns, index, turn, dropped) {
  if (index === turns.length) return [...turns, turn];
  const versions = dropped ? turns[index].others : versionsAt(turns, index);
  return showing(turns, index, [...versions, [turn]], versions.length);
}

// Adds `turn` as the newest version at `index`, keeping the later turns.
export function withCorrection(turns, index, turn) {
  const versions = versionsAt(turns.slice(0, index + 1), index);
  return showing(turns, index, [...versions, [turn, ...turns.slice(index + 1)]], versions.length);
}
