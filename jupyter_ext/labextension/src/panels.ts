// Names and titles of the overview, and of the dashboard's panels, as in `rustray.dashboard.PANELS`.

export const PANELS: readonly (readonly [string, string])[] = [
  ['overview', 'Overview'],
  ['resources', 'Resources'],
  ['tasks', 'Tasks'],
  ['progress', 'Progress'],
  ['errors', 'Errors'],
  ['workers', 'Workers'],
  ['gpus', 'GPUs'],
  ['queues', 'Queues'],
  ['nodes', 'Nodes'],
  ['store', 'Object store'],
  ['cluster', 'Cluster']
];
