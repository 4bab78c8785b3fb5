// Chats that an older page has saved or handed over have only the words of a failure. Only this module reads them.

export const TOO_LONG = "The attached text is too long for this model. Attach a part of it, or choose another model.";
export const BROKEN = "The connection was lost before the answer was complete.";

// The `errorCode` of a turn that came without one.
export function errorCodeOf(error) {
  if (error === BROKEN) return "connection_lost";
  return error.startsWith(TOO_LONG) ? "context_length_exceeded" : "";
}
