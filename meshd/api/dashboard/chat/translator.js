// Chats from older dashboards store error messages without codes. Only this module parses those messages.

export const TOO_LONG = "The attached text is too long for this model. Attach a part of it, or choose another model.";
export const BROKEN = "The connection was lost before the response was complete.";

// Infers a turn's missing `errorCode` from its error message.
export function errorCodeOf(error) {
  if (error === BROKEN) return "connection_lost";
  return error.startsWith(TOO_LONG) ? "context_length_exceeded" : "";
}
