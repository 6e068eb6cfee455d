<?php
// The password and the keys of login cookies: the same on all nodes, and in no release.
require '/var/www/wordpress-secrets.php';

define('DB_HOST', '192.0.2.100');
define('DB_NAME', 'wordpress');
define('DB_USER', 'wordpress');
define('DB_CHARSET', 'utf8mb4');
$table_prefix = 'wp_';

// Code comes by `farmctl deploy`. The dashboard would change it on one node only.
define('DISALLOW_FILE_MODS', true);

require_once ABSPATH . 'wp-settings.php';
