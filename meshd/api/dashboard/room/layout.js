// Places layer ranges on a grid: later layers lower down, replicas side by side, a wide range across several rows. Pure.

const precedes = (a, b) => a.layers[0] < b.layers[0] && a.layers[1] < b.layers[1];
const byLayers = (a, b) => a.layers[0] - b.layers[0] || a.layers[1] - b.layers[1];

// `items`: objects with `layers`. Returns {cells, rows, columns}. A cell is an item with its `column` and its rows `top` to
// `bottom` (half-open). Layers that no item has get a cell with `gap` set.
export function layOut(items, numLayers) {
  const cells = [...items, ...gaps(items, numLayers)].map((item) => ({ ...item })).sort(byLayers);
  for (const cell of cells) cell.top = Math.max(0, ...cells.filter((each) => precedes(each, cell)).map(({ top }) => top + 1));
  const rows = Math.max(0, ...cells.map(({ top }) => top + 1));
  for (const cell of cells) cell.bottom = Math.min(rows, ...cells.filter((each) => precedes(cell, each)).map(({ top }) => top));
  const filled = []; // This array holds the first free row of each column.
  cells.sort((a, b) => a.top - b.top || b.bottom - a.bottom); // Tall cells go at the edge, where no route crosses them.
  for (const cell of cells) {
    const free = filled.findIndex((row) => row <= cell.top);
    cell.column = free < 0 ? filled.length : free;
    filled[cell.column] = cell.bottom;
  }
  return { cells, rows, columns: filled.length };
}

function gaps(items, numLayers) {
  const found = [];
  let reached = 0;
  for (const { layers } of [...items, { layers: [numLayers, numLayers] }].sort(byLayers)) {
    if (reached < layers[0]) found.push({ layers: [reached, layers[0]], gap: true });
    reached = Math.max(reached, layers[1]);
  }
  return found;
}
